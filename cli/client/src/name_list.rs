//! Reads lists of images, models and files.

use std::io;
use std::path::Path;

use darner_api::name_list::parse;
use darner_service::text_file::{self, TextFileError};

/// The names in a file, or with `-` in standard input.
pub fn read_file(path: &Path) -> Result<Vec<String>, String> {
    let text = read_text(path).map_err(|error| error.to_string());
    let names = text.and_then(|text| parse(&text));
    names.map_err(|why| format!("{}: {why}", path.display()))
}

/// Comments may be in any encoding.
pub fn read_text(path: &Path) -> Result<String, TextFileError> {
    let input: Box<dyn io::Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };
    let text = text_file::read_from(input)?;
    if text.contains('\0') {
        Err(TextFileError::Encoding)
    } else {
        Ok(text)
    }
}
