//! What a layout of `darner pull` holds for `darner import` alone: an image's index, its signatures
//! and its referrers.
//!
//! `index.json` has one entry for each image, which names the manifest of the chosen platform.
//! Other tools rely on that: Skopeo and Podman refuse `oci:DIR` if it has a second entry. So an
//! annotation of the entry names a blob, which is an ordinary OCI index. `darner import` reads the
//! entries of that index in place of the annotated entry.
//!
//! The annotation is optional.

use darner_proto::oci::media_type::OCI_INDEX;
use serde_json::{Value, json};

pub(super) use crate::import::names::IMPORT_INDEX;

pub(super) fn of(entries: &[Value]) -> Value {
    json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries })
}
