//! The list of imported images in the data directory, with which a node starts while it is alone.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use darner_proto::imports::ImportList;
use darner_service::replace::replace;
use serde::Deserialize;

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
pub(super) struct ImportsFile(PathBuf);

#[derive(Deserialize)]
struct ImportsJson<Images> {
    format: u32,
    images: Option<Images>,
}

impl ImportsFile {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(IMPORTS_FILE))
    }

    /// A damaged file gives an empty list, since the manager or other nodes have the entries too. Blocks.
    pub(super) fn read(&self) -> Result<ImportList, ImportsFileError> {
        let json = match fs::read(&self.0) {
            Ok(json) => json,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(ImportList::default()),
            Err(error) => return Err(ImportsFileError::Unreadable(self.0.clone(), error)),
        };
        let head = serde_json::from_slice::<ImportsJson<serde::de::IgnoredAny>>(&json);
        if let Some(newer) = head.ok().filter(|head| head.format > FORMAT) {
            return Err(ImportsFileError::NewerFormat(self.0.clone(), newer.format));
        }
        let parsed = serde_json::from_slice::<ImportsJson<Vec<_>>>(&json).ok();
        let mut list = ImportList::default();
        let images = parsed.and_then(|it| it.images);
        if images.is_none_or(|all| all.into_iter().any(|it| list.merge(it).is_err())) {
            tracing::warn!(path = %self.0.display(), "the list of imported images is damaged; taking it from the cluster again");
        }
        Ok(list)
    }

    /// Blocks.
    pub(super) fn write(&self, list: &ImportList) {
        let images = serde_json::to_string(&Vec::from_iter(list.entries()));
        let written = images.map_err(io::Error::other).and_then(|images| {
            let json = format!(r#"{{"format":{FORMAT},"images":{images}}}"#);
            replace(&self.0, json.as_bytes())
        });
        if let Err(error) = written {
            tracing::warn!(path = %self.0.display(), %error, "the list of imported images cannot be stored");
        }
    }
}
