//! What a request asks: its body, its query and the names in its path, each refused with the field at fault.

use std::str::FromStr;

use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use landfall_proto::id::{Fqdn, Revision};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::answer::Refused;
use super::limits::{BODY_MAX, BODY_TIMEOUT, REPORT_MAX};
use crate::codes;
use crate::shapes::event::EventQuery;
use crate::shapes::run::RunStart;
use crate::shapes::{Caller, WaitSeconds};

/// A request, with one method for each place that an operation's argument can come from.
pub(super) struct Asked {
    head: Parts,
    body: Body,
}

impl From<Request> for Asked {
    fn from(request: Request) -> Self {
        let (head, body) = request.into_parts();
        Self { head, body }
    }
}

impl Asked {
    /// The name in a route such as `/v1/vms/{vm}`, percent-decoded.
    pub(super) async fn path<T: FromStr<Err = Refusal>>(&mut self) -> Result<T, Refused> {
        let Path(name) = Path::<String>::from_request_parts(&mut self.head, &()).await.map_err(|rejection| {
            Refusal::new(Class::Usage, codes::INVALID_PATH, rejection.body_text())
                .remedy("write the name in UTF-8 with percent-encoding")
        })?;
        Ok(name.parse()?)
    }

    /// The parameters.
    pub(super) async fn query<T: FromQuery>(&mut self) -> Result<T, Refused> {
        let mut parameters = Parameters::of(&self.head.uri)?;
        let read = T::take(&mut parameters)?;
        let known: Vec<&str> = T::PARAMETERS.iter().map(|parameter| parameter.name).collect();
        parameters.end(&format!("this route accepts {}", known.join(" and ")))?;
        Ok(read)
    }

    /// Who has opened the connection.
    pub(super) async fn caller(&mut self) -> Result<Caller, Refused> {
        let unknown = || Refusal::new(Class::Failed, codes::INTERNAL, "the caller of this request is not known").into();
        self.head.extensions.get().copied().ok_or_else(unknown)
    }

    /// The JSON of a command. No body at all is an empty object, so that a request of defaults needs none.
    pub(super) async fn body<T: DeserializeOwned>(&mut self) -> Result<T, Refused> {
        body(std::mem::take(&mut self.body), BODY_MAX).await
    }

    /// The JSON of a VM service's report, which may be larger.
    pub(super) async fn report<T: DeserializeOwned>(&mut self) -> Result<T, Refused> {
        body(std::mem::take(&mut self.body), REPORT_MAX).await
    }

    /// A body with the fields of two shapes. They are read apart, because serde's `flatten` lets unknown fields pass.
    pub(super) async fn joined(&mut self) -> Result<RunStart, Refused> {
        #[derive(Default, serde::Deserialize)]
        #[serde(default)]
        struct Further {
            overcommit: bool,
            to: Option<Fqdn>,
            with: Vec<String>,
        }
        let mut fields: Map<String, Value> = self.body().await?;
        let further = ["overcommit", "to", "with"].into_iter().filter_map(|name| fields.remove_entry(name)).collect();
        let Further { overcommit, to, with } = parse(Value::Object(further).to_string().as_bytes())?;
        Ok(RunStart { request: parse(Value::Object(fields).to_string().as_bytes())?, overcommit, to, with })
    }
}

/// A parameter of a route.
#[cfg_attr(not(feature = "schema"), allow(dead_code, reason = "only the description reads its kind and meaning"))]
pub(crate) struct Parameter {
    pub(crate) name: &'static str,
    /// Its type in a JSON schema.
    pub(crate) kind: &'static str,
    pub(crate) meaning: &'static str,
}

/// An argument that is made of parameters.
pub(crate) trait FromQuery: Sized {
    const PARAMETERS: &[Parameter];
    fn take(parameters: &mut Parameters) -> Result<Self, Refusal>;
}

impl FromQuery for Option<WaitSeconds> {
    const PARAMETERS: &[Parameter] = &[Parameter {
        name: "wait_seconds",
        kind: "integer",
        meaning: "Maximum time to wait, in seconds: 1 to 604800.",
    }];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        parameters.number("wait_seconds")?.map(WaitSeconds::try_from).transpose()
    }
}

impl FromQuery for Option<Revision> {
    const PARAMETERS: &[Parameter] =
        &[Parameter { name: "from", kind: "integer", meaning: "The last revision that the client has seen." }];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        Ok(parameters.number("from")?.map(Revision::from_number))
    }
}

impl FromQuery for EventQuery {
    const PARAMETERS: &[Parameter] = &[
        Parameter {
            name: "recent",
            kind: "integer",
            meaning: "Number of past events to send first: 0 to 1000. Default: 20.",
        },
        Parameter { name: "follow", kind: "boolean", meaning: "If false, the stream closes after the past events." },
    ];

    fn take(parameters: &mut Parameters) -> Result<Self, Refusal> {
        // A number that is too large for the query is also too large for the journal, which says so.
        let recent = parameters.number("recent")?.map(|recent| u32::try_from(recent).unwrap_or(u32::MAX));
        Self::new(recent, parameters.flag("follow")?.unwrap_or(true))
    }
}

async fn body<T: DeserializeOwned>(body: Body, max: usize) -> Result<T, Refused> {
    let collected = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, max).collect()).await;
    let bytes = match collected {
        Err(_) => {
            let message = format!("the request's body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            return Err(Refused::under(
                StatusCode::REQUEST_TIMEOUT,
                Refusal::new(Class::Usage, codes::BODY_TOO_SLOW, message),
            ));
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("the request's body is longer than {max} bytes");
            return Err(Refused::under(
                StatusCode::PAYLOAD_TOO_LARGE,
                Refusal::new(Class::Usage, codes::BODY_TOO_LARGE, message),
            ));
        }
        Ok(Err(error)) => {
            let message = format!("the request's body cannot be read: {error}");
            return Err(Refusal::new(Class::Usage, codes::INVALID_BODY, message).into());
        }
        Ok(Ok(collected)) => collected.to_bytes(),
    };
    parse(if bytes.is_empty() { b"{}" } else { &bytes })
}

/// Reads `text` as JSON of `T`, all of it.
fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, Refused> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    let shape = serde_path_to_error::deserialize::<_, T>(&mut reader).map_err(|error| {
        let (path, fault) = (error.path().to_string(), error.into_inner());
        let message = fault.to_string();
        // Text that is no JSON has no fields, and a missing field is not on the path to itself.
        let missing = message.strip_prefix("missing field `").and_then(|rest| rest.split('`').next());
        let field = missing.map(str::to_owned).or_else(|| (fault.is_data() && path != ".").then_some(path));
        let refusal = Refusal::new(Class::Usage, codes::INVALID_BODY, message.clone());
        match field {
            Some(field) => refusal.field(&field),
            None => refusal,
        }
    })?;
    reader.end().map_err(|error| Refusal::new(Class::Usage, codes::INVALID_BODY, error.to_string()))?;
    Ok(shape)
}

/// The parameters of a request, taken out one by one; what is left over is refused.
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// The parameters of `uri`.
    fn of(uri: &Uri) -> Result<Self, Refusal> {
        let query = Query::<Vec<(String, String)>>::try_from_uri(uri);
        query
            .map(|Query(pairs)| Self(pairs))
            .map_err(|rejection| Refusal::new(Class::Usage, codes::INVALID_QUERY, rejection.body_text()))
    }

    /// Takes out parameter `name` and reads it by `read`. Refused where it is given twice.
    fn take<T>(&mut self, name: &str, read: impl FnOnce(&str) -> Result<T, Refusal>) -> Result<Option<T>, Refusal> {
        let mut found = self.0.extract_if(.., |(key, _)| key == name).map(|(_, value)| value).collect::<Vec<_>>();
        match (found.pop(), found.is_empty()) {
            (None, _) => Ok(None),
            (Some(value), true) => read(&value).map(Some),
            (Some(value), false) => Err(Refusal::invalid(name, &value, "specify the parameter only once")),
        }
    }

    /// Takes out an integer.
    fn number(&mut self, name: &str) -> Result<Option<u64>, Refusal> {
        self.take(name, |text| {
            text.parse().map_err(|_| Refusal::invalid(name, text, "specify a whole number, 0 or more"))
        })
    }

    /// Takes out `true` or `false`.
    fn flag(&mut self, name: &str) -> Result<Option<bool>, Refusal> {
        self.take(name, |text| text.parse().map_err(|_| Refusal::invalid(name, text, "specify true or false")))
    }

    /// Refuses what nobody took out; `known` names what could have been given.
    fn end(self, known: &str) -> Result<(), Refusal> {
        match self.0.first() {
            None => Ok(()),
            Some((key, _)) => {
                let message = format!("this route has no parameter {}", quoted(key));
                Err(Refusal::new(Class::Usage, codes::UNKNOWN_PARAMETER, message).field(key).remedy(known))
            }
        }
    }
}
