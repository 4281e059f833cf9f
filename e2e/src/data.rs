//! Generated content, and files that tests compare or corrupt.

pub mod damage;
pub mod image;
pub mod noise;
pub mod random;
pub mod tree;
