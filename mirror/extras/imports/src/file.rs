//! The list of imported images in the data directory, with which a node starts while it is alone.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use darner_proto_reports::imports::ImportLists;
use darner_service::replace::replace;
use serde::{Deserialize, Serialize};

pub const IMPORTS_FILE: &str = "imports.json";
const FORMAT: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum ImportsFileError {
    #[error("{0} has format {1}, this version knows up to {FORMAT}; it was left untouched")]
    NewerFormat(PathBuf, u32),
    #[error("{0} cannot be read")]
    Unreadable(PathBuf, #[source] io::Error),
}

#[derive(Debug)]
pub struct ImportsFile(PathBuf);

#[derive(Serialize, Deserialize)]
struct ImportsJson<Images> {
    format: u32,
    images: Option<Images>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unconfirmed: Option<Images>,
}

impl ImportsFile {
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(IMPORTS_FILE))
    }

    /// A damaged file gives an empty list, since the manager or other nodes have the entries too.
    /// Blocks.
    pub fn read(&self) -> Result<ImportLists, ImportsFileError> {
        let json = match fs::read(&self.0) {
            Ok(json) => json,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(ImportLists::default()),
            Err(error) => return Err(ImportsFileError::Unreadable(self.0.clone(), error)),
        };
        let head = serde_json::from_slice::<ImportsJson<serde::de::IgnoredAny>>(&json);
        if let Some(newer) = head.ok().filter(|head| head.format > FORMAT) {
            return Err(ImportsFileError::NewerFormat(self.0.clone(), newer.format));
        }
        let parsed = serde_json::from_slice::<ImportsJson<Vec<_>>>(&json).ok();
        let mut list = ImportLists::default();
        let taken = parsed.and_then(|it| {
            let confirmed = list.confirm(it.images?);
            confirmed
                .and(list.take_unconfirmed(it.unconfirmed.unwrap_or_default()))
                .ok()
        });
        if taken.is_none() {
            tracing::warn!(path = %self.0.display(), "the list of imported images is damaged; taking it from the cluster again");
        }
        Ok(list)
    }

    /// Returns whether the lists are stored. Blocks.
    pub(crate) fn write(&self, lists: &ImportLists) -> bool {
        let json = serde_json::to_vec(&ImportsJson {
            format: FORMAT,
            images: Some(Vec::from_iter(lists.confirmed().entries())),
            unconfirmed: Some(Vec::from_iter(lists.unconfirmed().entries()))
                .filter(|it| !it.is_empty()),
        });
        let written = json
            .map_err(io::Error::other)
            .and_then(|json| replace(&self.0, &json));
        if let Err(error) = &written {
            tracing::warn!(path = %self.0.display(), %error, "the list of imported images cannot be stored");
        }
        written.is_ok()
    }
}
