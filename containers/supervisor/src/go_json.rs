//! Decodes the JSON of Docker and Kubernetes. Both are written in Go, where `null` means the same as an absent field.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Decodes `bytes` without their `null` fields and elements, which then get the defaults of `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    let mut value = serde_json::from_slice(bytes)?;
    // An empty list.
    if value == Value::Null {
        value = Value::Array(Vec::new());
    }
    drop_nulls(&mut value);
    serde_json::from_value(value)
}

fn drop_nulls(value: &mut Value) {
    let keep = |inner: &mut Value| {
        drop_nulls(inner);
        !inner.is_null()
    };
    match value {
        Value::Object(fields) => fields.retain(|_, it| keep(it)),
        Value::Array(elements) => elements.retain_mut(keep),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_is_absent_at_every_depth() {
        let found: Value = decode(br#"{"a": null, "b": [null, {"c": null, "d": 0}]}"#).unwrap();
        assert_eq!(found, json!({"b": [{"d": 0}]}));
        assert!(decode::<Vec<u8>>(b"null").unwrap().is_empty());
    }
}
