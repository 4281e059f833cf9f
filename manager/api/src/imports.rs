//! The queries about imported images. Mirrors use the same bodies, so those are in
//! [`darner_proto_reports::imports`].

use serde::{Deserialize, Serialize};

/// Selects imported images.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct ImportQuery {
    /// A name such as `redis:7`, with or without `@DIGEST`; or the digest of an index or a manifest, if only one repository has it.
    #[cfg_attr(feature = "schema", param(min_length = 1))]
    pub image: String,
}

/// How to import.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct AdditionQuery {
    /// Move tags even if they lose a platform.
    pub replace: Option<bool>,
}

/// How to recover imports.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct RecoveryQuery {
    /// Also recover what too few nodes vouch for.
    pub unverified: Option<bool>,
    /// Only list what would be taken back.
    pub dry_run: Option<bool>,
}
