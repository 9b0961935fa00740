//! Generates docs/openapi.json from the table of operations and the Rust types.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use crate::server::request::FromQuery;
use crate::shapes::Failure;
use crate::shapes::site::SiteStatus;
use crate::shapes::table::names::*;
use crate::shapes::table::{operations, site_operations};

/// The OpenAPI document under construction. Requests and responses have separate schemas, because a field that is
/// optional in a request is always present in a response.
struct SpecBuilder {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
    paths: Value,
    /// The operation that is being described.
    operation: Value,
}

impl SpecBuilder {
    fn begin(&mut self, name: &str, doc: &[&str], command: &[&str]) {
        let command = command.iter().map(|command| format!(" The command is `landfall {command}`."));
        let text: String = doc.iter().map(ToString::to_string).chain(command).collect();
        let failure = json!({"$ref": "#/components/responses/Failure"});
        self.operation = json!({"operationId": name, "description": text.trim(), "responses": {"default": failure}});
    }

    fn add_parameter(&mut self, parameter: Value) {
        match &mut self.operation["parameters"] {
            Value::Array(parameters) => parameters.push(parameter),
            none => *none = json!([parameter]),
        }
    }

    fn path(&mut self, name: &str) {
        self.add_parameter(json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}));
    }

    fn query<T: FromQuery>(&mut self) {
        for parameter in T::PARAMETERS {
            let schema = json!({"type": parameter.kind});
            self.add_parameter(
                json!({"name": parameter.name, "in": "query", "description": parameter.description, "schema": schema}),
            );
        }
    }

    fn body<T: JsonSchema>(&mut self) {
        let schema = self.requests.subschema_for::<T>();
        self.operation["requestBody"] = json!({"content": {"application/json": {"schema": schema}}});
    }

    fn call<T: JsonSchema>(&mut self) {
        self.set_response("Done.", "application/json", SchemaGenerator::subschema_for::<T>);
    }

    fn read<T: JsonSchema>(&mut self) {
        self.call::<T>();
    }

    fn feed<T: Events>(&mut self) {
        let meaning = "Server-sent events. The schema is that of each event's data.";
        self.set_response(meaning, "text/event-stream", SchemaGenerator::subschema_for::<T::Item>);
    }

    fn set_response(&mut self, meaning: &str, media: &str, schema: fn(&mut SchemaGenerator) -> schemars::Schema) {
        let content = json!({media: {"schema": schema(&mut self.responses)}});
        self.operation["responses"]["200"] = json!({"description": meaning, "content": content});
    }

    fn end(&mut self, method: &str, path: &str) {
        self.paths[path][method.to_lowercase()] = self.operation.take();
    }
}

trait Events {
    type Item: JsonSchema;
}

impl<T: JsonSchema> Events for Stream<T> {
    type Item = T;
}

macro_rules! argument {
    ($spec:ident, path $name:ident: $shape:ty) => {
        $spec.path(stringify!($name))
    };
    ($spec:ident, query $name:ident: $shape:ty) => {
        $spec.query::<$shape>()
    };
    ($spec:ident, caller $name:ident: $shape:ty) => {
        let _: Option<$shape> = None;
    };
    ($spec:ident, $body:ident $name:ident: $shape:ty) => {
        $spec.body::<$shape>()
    };
}

macro_rules! describe {
    ($($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal>;)*) => {
        |spec: &mut SpecBuilder| {$(
            spec.begin(stringify!($name), &[$($doc),*], &[$($command)?]);
            $(argument!(spec, $kind $argument: $shape);)*
            spec.$how::<$answer>();
            spec.end(stringify!($method), $path);
        )*}
    };
}

/// Returns the OpenAPI 3.1 description of the local API.
pub fn description() -> Value {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut spec = SpecBuilder {
        requests: settings.clone().for_deserialize().into_generator(),
        responses: settings.for_serialize().into_generator(),
        paths: Value::Null,
        operation: Value::Null,
    };
    let tables: [fn(&mut SpecBuilder); 2] = [operations!(describe), site_operations!(describe)];
    tables.iter().for_each(|describe| describe(&mut spec));
    let failure = json!({"application/json": {"schema": spec.responses.subschema_for::<Failure>()}});
    // A type used in both directions gets its request schema, which requires fewer fields.
    let mut schemas = spec.responses.take_definitions(true);
    schemas.extend(spec.requests.take_definitions(true));
    let about = "Served on a unix socket, and by `landfall web`. docs/api.md has the conventions.";
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Landfall", "version": env!("CARGO_PKG_VERSION"), "description": about},
        "paths": spec.paths,
        "components": {
            "schemas": schemas,
            "responses": {"Failure": {"description": "The request was refused or failed.", "content": failure}},
        },
    })
}
