//! Extracts an operation's arguments from a request's path, query and body. Errors name the invalid field.

use std::str::FromStr;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, Revision};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::de::DeserializeOwned;

use super::limits::{BODY_MAX, BODY_TIMEOUT, REPORT_MAX};
use super::response::ErrorResponse;
use super::user::User;
use crate::codes;
use crate::shapes::event::{EventQuery, HistoryQuery, LIST_DEFAULT, LIST_MAX, MonthQuery};
use crate::shapes::run::RunSelector;
use crate::shapes::{Caller, WaitSeconds};

/// A request, with one method for each place that an operation's argument can come from.
pub(super) struct Extractor {
    head: Parts,
    body: Body,
}

impl From<Request> for Extractor {
    fn from(request: Request) -> Self {
        let (head, body) = request.into_parts();
        Self { head, body }
    }
}

impl Extractor {
    /// Parses the percent-decoded parameter of a route such as `/v1/vms/{vm}`.
    pub(super) async fn path<T: FromStr<Err = Refusal>>(&mut self) -> Result<T, ErrorResponse> {
        let Path(name) = Path::<String>::from_request_parts(&mut self.head, &()).await.map_err(|rejection| {
            Refusal::new(Class::Usage, codes::INVALID_PATH, rejection.body_text())
                .remedy("write the name in UTF-8 with percent-encoding")
        })?;
        Ok(name.parse()?)
    }

    /// Parses the query string, rejecting unknown parameters.
    pub(super) async fn query<T: FromQuery>(&mut self) -> Result<T, ErrorResponse> {
        let mut parameters = Parameters::from_uri(&self.head.uri)?;
        let argument = T::take(&mut parameters)?;
        let accepted_names: Vec<&str> = T::PARAMETERS.iter().map(|parameter| parameter.name).collect();
        parameters.reject_unknown(&format!("this route accepts {}", accepted_names.join(" and ")))?;
        Ok(argument)
    }

    /// Returns the identity of the process that opened the connection.
    pub(super) async fn caller(&mut self) -> Result<Caller, ErrorResponse> {
        let unknown_caller_error =
            || Refusal::new(Class::Failed, codes::INTERNAL, "the caller of this request is not known").into();
        self.head.extensions.get().copied().ok_or_else(unknown_caller_error)
    }

    /// Returns the person behind the request.
    pub(super) async fn user(&mut self) -> Result<User, ErrorResponse> {
        let caller = self.caller().await?;
        Ok(User::identify(caller, &self.head.headers).await)
    }

    /// Parses the JSON body. An empty body counts as `{}`, so a request that uses only defaults needs none.
    pub(super) async fn body<T: DeserializeOwned>(&mut self) -> Result<T, ErrorResponse> {
        body(std::mem::take(&mut self.body), BODY_MAX).await
    }

    /// Parses the JSON body of a VM service's status report, which has a higher size limit.
    pub(super) async fn report<T: DeserializeOwned>(&mut self) -> Result<T, ErrorResponse> {
        body(std::mem::take(&mut self.body), REPORT_MAX).await
    }
}

/// The description of a query parameter.
#[cfg_attr(not(feature = "schema"), allow(dead_code, reason = "only the description reads its kind and meaning"))]
pub(crate) struct Parameter {
    pub(crate) name: &'static str,
    /// The parameter's JSON Schema type.
    pub(crate) kind: &'static str,
    pub(crate) description: &'static str,
}

/// An operation argument that is parsed from query parameters.
pub(crate) trait FromQuery: Sized {
    const PARAMETERS: &[Parameter];
    fn take(parameters: &mut Parameters) -> Result<Self, Refusal>;
}

impl FromQuery for Option<WaitSeconds> {
    const PARAMETERS: &[Parameter] = &[Parameter {
        name: "wait_seconds",
        kind: "integer",
        description: "Maximum time to wait, in seconds: 1 to 604800.",
    }];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        parameters.take_number("wait_seconds")?.map(WaitSeconds::try_from).transpose()
    }
}

impl FromQuery for Option<Revision> {
    const PARAMETERS: &[Parameter] =
        &[Parameter { name: "from", kind: "integer", description: "The last revision that the client has seen." }];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        Ok(parameters.take_number("from")?.map(Revision::from_number))
    }
}

impl FromQuery for RunSelector {
    const PARAMETERS: &[Parameter] = &[Parameter { name: "run", kind: "integer", description: "The run's number." }];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        parameters.take_number("run").map(Self)
    }
}

impl FromQuery for EventQuery {
    const PARAMETERS: &[Parameter] = &[
        Parameter {
            name: "recent",
            kind: "integer",
            description: "Number of past events to send first: 0 to 1000. Default: 20.",
        },
        Parameter {
            name: "follow",
            kind: "boolean",
            description: "If false, the stream closes after the past events.",
        },
    ];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        // Saturate, so that `EventQuery::new` reports the value as out of range.
        let recent = parameters.take_number("recent")?.map(|recent| u32::try_from(recent).unwrap_or(u32::MAX));
        Self::new(recent, parameters.take_flag("follow")?.unwrap_or(true))
    }
}

impl FromQuery for HistoryQuery {
    const PARAMETERS: &[Parameter] = &[
        Parameter { name: "since", kind: "string", description: "Omits events before this time (RFC 3339)." },
        Parameter { name: "until", kind: "string", description: "Omits events at or after this time (RFC 3339)." },
        Parameter { name: "peer", kind: "string", description: "Lists only events about the site with this CAP." },
        Parameter { name: "limit", kind: "integer", description: "Number of events: 1 to 10000. Default: 1000." },
    ];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        let limit = parameters.take_number("limit")?.unwrap_or(LIST_DEFAULT);
        if !(1..=LIST_MAX).contains(&limit) {
            return Err(Refusal::invalid("limit", &limit.to_string(), "request 1 to 10000 events"));
        }
        let (since, until) = (parameters.take_parsed("since")?, parameters.take_parsed("until")?);
        Ok(Self { since, until, peer: parameters.take_parsed("peer")?, limit: limit as usize })
    }
}

impl FromQuery for Option<Fqdn> {
    const PARAMETERS: &[Parameter] =
        &[Parameter { name: "peer", kind: "string", description: "Considers only runs with the site of this CAP." }];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        parameters.take_parsed("peer")
    }
}

impl FromQuery for MonthQuery {
    const PARAMETERS: &[Parameter] = &[
        Parameter { name: "month", kind: "string", description: "The month, such as 2026-12. Required." },
        Parameter { name: "peer", kind: "string", description: "The other site's CAP. Required if there are several." },
        Parameter { name: "rpo_seconds", kind: "integer", description: "The target. Default: 900, or two intervals." },
    ];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        let month = parameters.take_parsed("month")?.map_or_else(|| "".parse(), Ok)?;
        let rpo_seconds = parameters.take_number("rpo_seconds")?;
        if rpo_seconds == Some(0) {
            return Err(Refusal::invalid("rpo_seconds", "0", "specify a target of at least one second"));
        }
        Ok(Self { month, peer: parameters.take_parsed("peer")?, rpo_seconds })
    }
}

async fn body<T: DeserializeOwned>(body: Body, max: usize) -> Result<T, ErrorResponse> {
    let bytes = read_body(body, max).await?;
    parse_json(if bytes.is_empty() { b"{}" } else { &bytes })
}

/// Reads the body of a request that is passed on to the agent, which applies the size limit of its route.
pub(crate) async fn read_proxied_body(body: Body) -> Result<Bytes, ErrorResponse> {
    read_body(body, REPORT_MAX).await
}

/// Reads a body of at most `max` bytes within [`BODY_TIMEOUT`].
async fn read_body(body: Body, max: usize) -> Result<Bytes, ErrorResponse> {
    let (status, refusal) = match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, max).collect()).await {
        Ok(Ok(collected)) => return Ok(collected.to_bytes()),
        Err(_) => {
            let message =
                format!("the request's body did not arrive within {}", format_duration(BODY_TIMEOUT.as_secs()));
            (StatusCode::REQUEST_TIMEOUT, Refusal::new(Class::Usage, codes::BODY_TOO_SLOW, message))
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("the request's body is longer than {max} bytes");
            (StatusCode::PAYLOAD_TOO_LARGE, Refusal::new(Class::Usage, codes::BODY_TOO_LARGE, message))
        }
        Ok(Err(error)) => {
            let message = format!("the request's body cannot be read: {error}");
            (StatusCode::BAD_REQUEST, Refusal::new(Class::Usage, codes::INVALID_BODY, message))
        }
    };
    Err(ErrorResponse::with_status(status, refusal))
}

/// Deserializes `text` as JSON, rejecting trailing data.
fn parse_json<T: DeserializeOwned>(text: &[u8]) -> Result<T, ErrorResponse> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    let value = serde_path_to_error::deserialize::<_, T>(&mut reader).map_err(|error| {
        let (path, cause) = (error.path().to_string(), error.into_inner());
        let message = cause.to_string();
        // Syntax errors have no field. The name of a missing field is only in the message, not in the path.
        let missing_field = message.strip_prefix("missing field `").and_then(|rest| rest.split('`').next());
        let field = missing_field.map(str::to_owned).or_else(|| (cause.is_data() && path != ".").then_some(path));
        // A field locates the error better than a position in JSON that the user may never have seen.
        let position = format!(" at line {} column {}", cause.line(), cause.column());
        let message = message.strip_suffix(&position).filter(|_| field.is_some()).unwrap_or(&message).to_owned();
        Refusal { field, ..Refusal::new(Class::Usage, codes::INVALID_BODY, message) }
    })?;
    reader.end().map_err(|error| Refusal::new(Class::Usage, codes::INVALID_BODY, error.to_string()))?;
    Ok(value)
}

/// The query parameters that have not been consumed yet.
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Parses the query string of `uri`.
    fn from_uri(uri: &Uri) -> Result<Self, Refusal> {
        let query = Query::<Vec<(String, String)>>::try_from_uri(uri);
        query
            .map(|Query(pairs)| Self(pairs))
            .map_err(|rejection| Refusal::new(Class::Usage, codes::INVALID_QUERY, rejection.body_text()))
    }

    /// Removes the parameter `name` and parses it with `parse`. Fails if it occurs more than once.
    fn take<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Result<T, Refusal>) -> Result<Option<T>, Refusal> {
        let mut values = self.0.extract_if(.., |(key, _)| key == name).map(|(_, value)| value).collect::<Vec<_>>();
        match (values.pop(), values.is_empty()) {
            (None, _) => Ok(None),
            (Some(value), true) => parse(&value).map(Some),
            (Some(value), false) => Err(Refusal::invalid(name, &value, "specify the parameter only once")),
        }
    }

    /// Removes and parses a parameter whose type explains its own errors.
    fn take_parsed<T: FromStr<Err = Refusal>>(&mut self, name: &str) -> Result<Option<T>, Refusal> {
        self.take(name, |text| T::from_str(text).map_err(|refusal| refusal.field(name)))
    }

    /// Removes and parses an integer parameter.
    fn take_number(&mut self, name: &str) -> Result<Option<u64>, Refusal> {
        self.take(name, |text| {
            text.parse().map_err(|_| Refusal::invalid(name, text, "specify a whole number, 0 or more"))
        })
    }

    /// Removes and parses a boolean parameter.
    fn take_flag(&mut self, name: &str) -> Result<Option<bool>, Refusal> {
        self.take(name, |text| text.parse().map_err(|_| Refusal::invalid(name, text, "specify true or false")))
    }

    /// Fails if any parameter was not consumed. `remedy` names the valid parameters.
    fn reject_unknown(self, remedy: &str) -> Result<(), Refusal> {
        match self.0.first() {
            None => Ok(()),
            Some((key, _)) => {
                let message = format!("this route has no parameter {}", quoted(key));
                Err(Refusal::new(Class::Usage, codes::UNKNOWN_PARAMETER, message).field(key).remedy(remedy))
            }
        }
    }
}
