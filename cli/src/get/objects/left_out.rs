//! Refuses objects in a build without the feature `object-storage`.
#![allow(clippy::unused_async, reason = "the calls are those of the full build")]

use reqwest::Url;

use super::super::GetError;
use super::super::client::RefusingResponse;
use super::super::listing::ListingEntry;
use super::ObjectRequest;

#[derive(Debug)]
pub(in crate::get) struct Objects;

impl Objects {
    pub(in crate::get) fn new(_: Option<String>) -> Self {
        Self
    }

    pub(in crate::get) async fn request(&self, url: &Url) -> Result<ObjectRequest, GetError> {
        Err(unknown(url))
    }

    pub(in crate::get) async fn list(&self, url: &Url) -> Result<Vec<ListingEntry>, GetError> {
        Err(unknown(url))
    }

    pub(in crate::get) async fn follow_region(&self, _: &Url, _: &RefusingResponse) -> bool {
        false
    }
}

fn unknown(url: &Url) -> GetError {
    let scheme = url.scheme().to_owned();
    GetError::NoStorage { scheme }
}
