//! Reads a request's path, query and body. Input that the OpenAPI document does not allow becomes a
//! [`Problem`].

use axum::extract::{self, FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use utoipa::IntoParams;
use utoipa::openapi::path::ParameterIn;

use super::{Answer, Problem};

/// The parameters in the path.
pub(super) struct Path<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Answer<Self> {
        let path = extract::Path::from_request_parts(parts, state).await;
        path.map(|path| Self(path.0))
            .map_err(|rejection| Problem::usage(rejection.body_text()))
    }
}

/// A body with one JSON object. Its media type is not checked, because no browser sends the bearer token unasked.
pub(super) struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Answer<Self> {
        let bytes = Bytes::from_request(request, state)
            .await
            .map_err(|it| Problem::usage(it.body_text()))?;
        // serde would also read a structure from an array.
        if !bytes.trim_ascii_start().starts_with(b"{") {
            return Err(Problem::usage("the body must be a JSON object"));
        }
        let mut value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        let bytes = if make_integers(&mut value) {
            value.to_string().into()
        } else {
            bytes
        };
        axum::Json::from_bytes(&bytes)
            .map(|json| Self(json.0))
            .map_err(|it| Problem::usage(it.body_text()))
    }
}

/// JSON Schema counts `1.0` as an integer, and serde does not. Returns whether a number was converted.
fn make_integers(value: &mut Value) -> bool {
    /// Above this, a floating-point number is not exact.
    const MAX_EXACT: f64 = (1_u64 << 53) as f64;
    match value {
        Value::Array(items) => {
            items
                .iter_mut()
                .map(make_integers)
                .filter(|changed| *changed)
                .count()
                > 0
        }
        Value::Object(fields) => {
            fields
                .values_mut()
                .map(make_integers)
                .filter(|changed| *changed)
                .count()
                > 0
        }
        _ => match value.as_f64() {
            Some(number)
                if value.is_f64()
                    && number.fract() == 0.0
                    && (0.0..=MAX_EXACT).contains(&number) =>
            {
                *value = json!(number as u64);
                true
            }
            _ => false,
        },
    }
}

/// The query. An unknown parameter is refused, so that a misspelt filter does not select everything.
pub(super) struct Query<T>(pub T);

impl<T: DeserializeOwned + IntoParams, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Answer<Self> {
        let pairs = extract::Query::try_from_uri(&parts.uri)
            .map_err(|it| Problem::usage(it.body_text()))?;
        let declared: Vec<Value> = T::into_params(|| Some(ParameterIn::Query))
            .iter()
            .map(|it| json!(it))
            .collect();
        let fields = typed(pairs.0, &declared)?;
        serde_json::from_value(fields)
            .map(Self)
            .map_err(|error| Problem::usage(format!("invalid query: {error}")))
    }
}

/// Converts each parameter to the type that the document declares for it. Only an array may be repeated.
fn typed(pairs: Vec<(String, String)>, declared: &[Value]) -> Answer<Value> {
    let mut fields = Map::new();
    for (name, text) in pairs {
        let Some(parameter) = declared.iter().find(|parameter| parameter["name"] == name) else {
            let known: Vec<_> = declared
                .iter()
                .filter_map(|parameter| parameter["name"].as_str())
                .collect();
            let known = known.join(", ");
            return Err(Problem::usage(format!(
                "unknown query parameter {name:?}; this route has {known}"
            )));
        };
        let must_be = |form: &str| Problem::usage(format!("{name} must be {form}"));
        let value = match parameter["schema"]["type"].as_str() {
            Some("array") => {
                let mut items = fields
                    .remove(&name)
                    .and_then(|it| it.as_array().cloned())
                    .unwrap_or_default();
                items.push(json!(text));
                json!(items)
            }
            Some("integer") => {
                let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
                json!(
                    number.ok_or_else(|| must_be(&format!(
                        "a whole number from 0 to {}",
                        i64::MAX
                    )))?
                )
            }
            Some("boolean") => json!(text.parse::<bool>().map_err(|_| must_be("true or false"))?),
            _ => json!(text),
        };
        if fields.insert(name.clone(), value).is_some() {
            return Err(Problem::usage(format!(
                "the query parameter {name} is given twice"
            )));
        }
    }
    Ok(Value::Object(fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_follows_the_declared_types_and_refuses_everything_else() {
        let declared = [
            ("limit", "integer"),
            ("all", "boolean"),
            ("label", "array"),
            ("after", "string"),
        ]
        .map(|(name, kind)| json!({"name": name, "schema": {"type": kind}}));
        let read = |pairs: &[(&str, &str)]| {
            typed(
                pairs
                    .iter()
                    .map(|(name, text)| (name.to_string(), text.to_string()))
                    .collect(),
                &declared,
            )
        };
        assert_eq!(
            read(&[
                ("label", "a"),
                ("limit", "5"),
                ("after", "7"),
                ("label", "b=c"),
                ("all", "true")
            ])
            .ok(),
            Some(json!({"label": ["a", "b=c"], "limit": 5, "after": "7", "all": true}))
        );
        for bad in [
            &[("limit", "-1")][..],
            &[("all", "1")],
            &[("lable", "a")],
            &[("after", "a"), ("after", "b")],
        ] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
    }
}
