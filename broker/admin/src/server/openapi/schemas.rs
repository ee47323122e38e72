//! Makes the schemas of the document, in a form that generators of clients understand.

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, ReplaceBoolSchemas};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

const PATH: &str = "/components/schemas";
/// The schemas of bodies lie here until they have their final names.
const BODIES_PATH: &str = "/bodies";

pub(super) struct Schemas {
    pub answers: SchemaGenerator,
    /// A body cannot share an object with an answer, because other fields are required.
    pub bodies: SchemaGenerator,
    /// Writes its schemas in place.
    pub queries: SchemaGenerator,
}

impl Schemas {
    pub(super) fn new() -> Self {
        let settings = |path: &'static str| {
            let settings = SchemaSettings::draft2020_12().with(|settings| {
                settings.definitions_path = path.into();
                settings.meta_schema = None;
            });
            // Some generators refuse `true` as a schema.
            let mut objects_only = ReplaceBoolSchemas::default();
            objects_only.skip_additional_properties = true;
            settings
                .with_transform(objects_only)
                .with_transform(RecursiveTransform(simplify))
        };
        Self {
            answers: settings(PATH).for_serialize().into_generator(),
            bodies: settings(BODIES_PATH).for_deserialize().into_generator(),
            queries: settings(PATH)
                .with(|all| all.inline_subschemas = true)
                .for_deserialize()
                .into_generator(),
        }
    }

    /// All named schemas. If answers have an object too, its form in a body is called `...Input`.
    pub(super) fn finish(mut self, paths: &mut Value) -> Map<String, Value> {
        let (mut all, bodies) = (
            self.answers.take_definitions(true),
            self.bodies.take_definitions(true),
        );
        let taken = Vec::from_iter(
            all.iter()
                .filter(|(_, schema)| schema["type"] == "object")
                .map(|(name, _)| name.clone()),
        );
        let name_of = |name: &str| {
            format!(
                "{name}{}",
                if taken.iter().any(|one| one == name) {
                    "Input"
                } else {
                    ""
                }
            )
        };
        for (name, mut schema) in bodies {
            redirect(&mut schema, &name_of);
            omit_unset(&mut schema);
            all.insert(name_of(&name), schema);
        }
        redirect(paths, &name_of);
        // A generated Go package has a `Client` of its own.
        all["Client"]["x-go-name"] = "MqttClient".into();
        all
    }
}

/// A Go client would send null for a field that is not set, and so clear that field.
fn omit_unset(body: &mut Value) {
    let required = body["required"].as_array().cloned().unwrap_or_default();
    let fields = body
        .get_mut("properties")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten();
    for (_, field) in fields.filter(|(name, _)| !required.iter().any(|one| one == *name)) {
        field["x-omitempty"] = true.into();
    }
}

/// Points the references to bodies at their final names.
fn redirect(value: &mut Value, name_of: &dyn Fn(&str) -> String) {
    match value {
        Value::String(text) => {
            if let Some(name) = text.strip_prefix(&format!("#{BODIES_PATH}/")) {
                *text = format!("#{PATH}/{}", name_of(name));
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redirect(item, name_of)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| redirect(field, name_of)),
        _ => {}
    }
}

fn simplify(schema: &mut Schema) {
    let mut about = Vec::from_iter(
        schema
            .get("description")
            .and_then(Value::as_str)
            .map(str::to_owned),
    );
    // A generated client would send a default, and so reset the field of an object that it changes.
    if let Some(default) = schema.remove("default").filter(|default| {
        default.is_number()
            || *default == true
            || default.as_str().is_some_and(|text| !text.is_empty())
    }) {
        about.push(format!("The default is `{default}`."));
    }
    // Generators make an enum only of `enum`, which has no place for the comments of its values.
    if let Some(choices) = schema
        .get("oneOf")
        .and_then(Value::as_array)
        .filter(|all| all.iter().all(|one| one["type"] == "string"))
    {
        let values = Vec::from_iter(choices.iter().flat_map(|one| {
            one["enum"]
                .as_array()
                .cloned()
                .unwrap_or_else(|| vec![one["const"].clone()])
        }));
        about.extend(choices.iter().filter_map(|one| {
            Some(format!(
                "`{}`: {}",
                one["const"].as_str()?,
                one["description"].as_str()?
            ))
        }));
        schema.remove("oneOf");
        schema.insert("type".into(), "string".into());
        schema.insert("enum".into(), json!(values));
    }
    if !about.is_empty() {
        // The comments are written for readers of Rust.
        let text = about
            .join(" ")
            .replace("`None`", "`null`")
            .replace('\n', " ");
        schema.insert("description".into(), text.into());
    }
}
