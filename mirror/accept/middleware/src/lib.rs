//! What the front ends for images, models and files share: their tower [`layers`], and how they
//! [`respond`] with content.
//!
//! A front end is an axum router that parses a request, calls the content service, and formats the
//! response.

pub mod layers;
pub mod operator;
pub mod refusal;
pub mod respond;
pub mod subtree;
