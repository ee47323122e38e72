//! Writes the OpenAPI 3.1 document of the routes. Its schemas and descriptions come from the types in `flotte_api`. `tests/api`
//! checks the answers of real nodes against the document.

mod schemas;

use axum::http::StatusCode;
use flotte_api::problem::Problem;
use schemars::{JsonSchema, Schema};
use serde_json::{Map, Value, json};

use super::route::{Access, Cost, Route, Subject};
use schemas::Schemas;

const ABOUT: &str = "The admin API of Flotte, a clustered MQTT broker. Any node answers for the cluster. A list has `items` and \
    the cursor `next`, and names in `missing` each node that did not answer. Errors are problem documents (RFC 9457). Later \
    versions add operations and fields, and remove none.";
/// The errors that every operation may answer with.
const COMMON_ERRORS: [u16; 3] = [400, 401, 403];
/// The further errors of an operation with a JSON body.
const BODY_ERRORS: [u16; 3] = [413, 415, 422];

pub(crate) fn document(subjects: &[Subject]) -> Value {
    let mut api = Document {
        schemas: Schemas::new(),
        paths: json!({}),
    };
    for subject in subjects {
        subject
            .routes
            .iter()
            .for_each(|route| api.add(subject, route));
    }
    let tags = subjects
        .iter()
        .map(|one| json!({ "name": one.name, "description": one.about }));
    let schemas = api.schemas.finish(&mut api.paths);
    let about_token =
        "Made by `flotte token new`. Only a port with `admin.tokens_file` asks for one.";
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Flotte",
            "version": env!("CARGO_PKG_VERSION"),
            "description": ABOUT,
            "license": { "name": "Apache-2.0 OR MIT", "identifier": env!("CARGO_PKG_LICENSE") },
        },
        "security": [{ "token": [] }, {}],
        "tags": Vec::from_iter(tags),
        "paths": api.paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer", "description": about_token } },
        },
    })
}

/// Whether an operation declares parameters in the query, and whether it declares a body.
pub(crate) fn inputs(schema: fn(Operation<'_>) -> Operation<'_>) -> (bool, bool) {
    let mut json = json!({ "parameters": [] });
    schema(Operation {
        schemas: &mut Schemas::new(),
        json: &mut json,
    });
    let mut parameters = json["parameters"].as_array().into_iter().flatten();
    (
        parameters.any(|one| one["in"] == "query"),
        !json["requestBody"].is_null(),
    )
}

/// The document under construction.
struct Document {
    schemas: Schemas,
    paths: Value,
}

impl Document {
    fn add(&mut self, subject: &Subject, route: &Route) {
        let (method, path) = route.method_and_path();
        let mut parameters = Vec::new();
        if let Some(name) = path.split(['{', '}']).nth(1) {
            let schema = json!({ "type": "string", "minLength": 1 });
            let about = "Percent-encoded.";
            parameters.push(json!({ "name": name, "in": "path", "required": true, "schema": schema, "description": about }));
        }
        let json = &mut self.paths[path][method.as_str().to_lowercase()];
        let mut about = String::from_iter(
            route
                .access
                .role()
                .map(|role| format!("Needs the role {role}.")),
        );
        *json = json!({
            "operationId": route.id,
            "summary": route.summary,
            "tags": [subject.name],
            "parameters": parameters,
        });
        if let Access::Operator(_, Cost::Has { what, command }) = route.access {
            about += &format!(" {what}. `flotte ctl {command}` says so first.");
            json["x-cost"] = json!({ "what": what, "command": command });
        }
        json["description"] = about.into();
        let operation = Operation {
            schemas: &mut self.schemas,
            json,
        };
        (route.schema)(operation.errors(&COMMON_ERRORS));
    }
}

/// An operation under construction.
pub(crate) struct Operation<'a> {
    schemas: &'a mut Schemas,
    json: &'a mut Value,
}

impl Operation<'_> {
    /// Each field of `T` is a parameter in the query.
    pub(crate) fn query<T: JsonSchema>(self) -> Self {
        let schema = self.schemas.queries.root_schema_for::<T>();
        self.parameters(schema.to_value())
    }

    fn parameters(self, mut query: Value) -> Self {
        let required = query["required"].as_array().cloned().unwrap_or_default();
        let fields = query["properties"].as_object_mut().into_iter().flatten();
        let parameters = fields.map(|(name, schema)| {
            let required = required.iter().any(|one| one == name);
            let about = schema["description"].take();
            json!({ "name": name, "in": "query", "required": required, "description": about, "schema": without_null(schema) })
        });
        if let Some(all) = self.json["parameters"].as_array_mut() {
            all.extend(parameters);
        }
        self
    }

    pub(crate) fn body<T: JsonSchema>(self) -> Self {
        let schema = self.schemas.bodies.subschema_for::<T>();
        self.body_json(&schema)
    }

    fn body_json(self, schema: &Schema) -> Self {
        let content = json!({ "application/json": { "schema": schema } });
        self.json["requestBody"] = json!({ "required": true, "content": content });
        self.errors(&BODY_ERRORS)
    }

    pub(crate) fn body_file(self) -> Self {
        let content = file_content();
        self.json["requestBody"] = json!({ "required": true, "content": content });
        self
    }

    /// Answers with 200 and a `T`.
    pub(crate) fn ok<T: JsonSchema>(self) -> Self {
        self.answer::<T>(200, "OK")
    }

    pub(crate) fn answer<T: JsonSchema>(self, status: u16, about: &str) -> Self {
        self.answer_as::<T>(status, about, "application/json")
    }

    pub(crate) fn answer_as<T: JsonSchema>(
        self,
        status: u16,
        about: &str,
        media_type: &str,
    ) -> Self {
        let schema = self.schemas.answers.subschema_for::<T>();
        self.content(status, about, media_type, &schema)
    }

    fn content(self, status: u16, about: &str, media_type: &str, schema: &Schema) -> Self {
        let content = json!({ media_type: { "schema": schema } });
        self.response(status, json!({ "description": about, "content": content }))
    }

    pub(crate) fn answer_file(self, about: &str) -> Self {
        let content = file_content();
        self.response(200, json!({ "description": about, "content": content }))
    }

    /// The answers so far have the header `ETag`, unless they are errors.
    pub(crate) fn tagged(self) -> Self {
        let about = "The version of the object, for `If-Match`. It needs feature level 11.";
        let answers = self.json["responses"].as_object_mut().into_iter().flatten();
        for (_, answer) in answers.filter(|(status, _)| status.starts_with('2')) {
            answer["headers"] =
                json!({ "ETag": { "description": about, "schema": { "type": "string" } } });
        }
        self
    }

    /// Takes the headers of a precondition.
    pub(crate) fn conditional(self) -> Self {
        let headers = [
            (
                "If-Match",
                "Change the object only if it has this `ETag`. With `*`, it must exist.",
            ),
            ("If-None-Match", "With `*`, the object must not exist."),
        ];
        let parameters = headers.map(|(name, about)| json!({ "name": name, "in": "header", "description": about, "schema": { "type": "string" } }));
        if let Some(all) = self.json["parameters"].as_array_mut() {
            all.extend(parameters);
        }
        self.errors(&[412])
    }

    /// Answers with 204.
    pub(crate) fn done(self) -> Self {
        self.response(204, json!({ "description": "Done" }))
    }

    /// Switches to WebSocket. OpenAPI cannot describe frames, so the schema of `T` is only named.
    pub(crate) fn frames<T: JsonSchema>(self) -> Self {
        self.schemas.answers.subschema_for::<T>();
        let about = format!("A WebSocket. Each text frame is a `{}`.", T::schema_name());
        self.response(101, json!({ "description": about }))
    }

    /// Answers with a problem document under each of these statuses.
    pub(crate) fn errors(self, statuses: &[u16]) -> Self {
        statuses.iter().fold(self, |operation, status| {
            let known = StatusCode::from_u16(*status).ok();
            let about = known.and_then(|status| status.canonical_reason());
            operation.answer_as::<Problem>(
                *status,
                about.unwrap_or("Error"),
                "application/problem+json",
            )
        })
    }

    fn response(self, status: u16, response: Value) -> Self {
        self.json["responses"][status.to_string()] = response;
        self
    }
}

fn file_content() -> Value {
    json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
}

/// A query has no null: an optional parameter is left out.
fn without_null(schema: &Value) -> Value {
    if let Some([only, _null]) = schema["anyOf"].as_array().map(Vec::as_slice) {
        return only.clone();
    }
    let fields = schema.as_object().into_iter().flatten();
    let fields = fields.filter(|(_, value)| !value.is_null());
    let fields = fields.map(|(key, value)| match (key.as_str(), value) {
        ("type", Value::Array(types)) => (key.clone(), types[0].clone()),
        _ => (key.clone(), value.clone()),
    });
    Value::Object(fields.collect::<Map<_, _>>())
}
