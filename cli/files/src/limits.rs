//! The fixed limits of `darner get`. `docs/reference/limits.md` is generated from them.

/// The size of a directory listing: enough for a hundred thousand files.
pub const MAX_PAGE: usize = 16 << 20;
/// The size of a page of a model's files: enough for a hundred thousand files.
pub const MAX_LIST: usize = 64 << 20;
