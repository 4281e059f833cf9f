//! The fixed limits of `darner pull`. `docs/reference/limits.md` is generated from them.

/// Blobs of one image, all platforms together.
pub const MAX_BLOBS: usize = 16 << 10;
/// Signatures and referrers of one image.
pub const MAX_ATTACHED: usize = 1000;
