//! The fixed limits of `darner pull` and `darner get`. `docs/reference/limits.md` is generated from them.

#[cfg(test)]
mod page;

/// Blobs of one image, all platforms together.
pub(crate) const MAX_BLOBS: usize = 16 << 10;
/// Signatures and referrers of one image.
pub(crate) const MAX_ATTACHED: usize = 1000;
/// The size of a directory listing: enough for a hundred thousand files.
pub(crate) const MAX_PAGE: usize = 16 << 20;
/// The size of a page of a model's files: enough for a hundred thousand files.
pub(crate) const MAX_LIST: usize = 64 << 20;
