//! The XML documents in S3 responses.

use quick_xml::{Reader, events::Event};
use serde::{Deserialize, de::DeserializeOwned};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ErrorDocument {
    pub code: String,
    pub message: String,
    pub region: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ListBucketResult {
    pub contents: Vec<Contents>,
    pub common_prefixes: Vec<CommonPrefix>,
    pub is_truncated: Option<bool>,
    pub next_continuation_token: String,
    pub encoding_type: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Contents {
    pub key: String,
    pub size: u64,
    #[serde(default)]
    pub e_tag: String,
    #[serde(default)]
    pub last_modified: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CommonPrefix {
    pub prefix: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct InitiateUploadResult {
    pub upload_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CompleteUploadResult {
    pub e_tag: String,
}

#[derive(Deserialize)]
pub(super) struct CopyObjectResult {}

/// Whether the document's root element has this name.
pub(super) fn has_root(text: &str, name: &str) -> bool {
    let mut reader = Reader::from_str(text);
    loop {
        match reader.read_event() {
            Ok(Event::Start(root) | Event::Empty(root)) => {
                return root.local_name().as_ref() == name;
            }
            Ok(Event::Eof) | Err(_) => return false,
            Ok(_) => {}
        }
    }
}

/// Parses a whole document. Pass `root` if all fields are optional, or else a proxy's HTML page would be valid.
pub(super) fn parse<T: DeserializeOwned>(text: &str, root: Option<&str>) -> Result<T, String> {
    match root {
        Some(name) if !has_root(text, name) => Err(format!("it is not a {name}")),
        // A slow operation sends whitespace to keep the connection open.
        _ => quick_xml::de::from_str(text.trim_start()).map_err(|cause| cause.to_string()),
    }
}
