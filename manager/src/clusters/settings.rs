//! The document of a cluster that the API takes and shows and the database stores. It has no
//! passwords: see [`super::passwords`].
