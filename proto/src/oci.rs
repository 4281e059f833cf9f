//! Images as the OCI image specification describes them: their names, their manifests and their
//! platforms. The mirror, the manager and the command line all read them here, so that they agree
//! on which image is meant.

mod image_config;
mod image_name;
mod index_walk;
mod manifest;
pub mod media_type;
mod platform;
mod schema1;

pub use image_config::{diff_ids, inline_config};
pub(crate) use image_name::NameParts;
pub use image_name::{ImageName, is_file_url};
pub use index_walk::{IndexWalk, MAX_DEPTH, MAX_MANIFESTS};
pub use manifest::{
    Descriptor, DescriptorKind, MAX_ENTRIES, MAX_MANIFEST, Manifest, ManifestShape,
};
pub use platform::Platform;
pub use schema1::{manifest_digest, signed_payload};
