use std::fs;

use crate::file::{IMPORTS_FILE, ImportsFile, ImportsFileError};

/// As format 1 is written.
const FORMAT_1: &str = r#"{"format":1,"images":[{"repository":"r.example/team/app","tag":"1","digest":"sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a","changed_ms":7,"contents":[{"digest":"sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a","size":2,"media_type":"application/vnd.oci.image.manifest.v1+json"}]}]}"#;

#[test]
fn the_file_keeps_its_format_and_only_a_newer_one_stops_a_start() {
    let directory = tempfile::tempdir().unwrap();
    let (file, path) = (
        ImportsFile::new(directory.path()),
        directory.path().join(IMPORTS_FILE),
    );
    let read = |text: &str| {
        fs::write(&path, text).unwrap();
        file.read()
    };
    let list = read(FORMAT_1).unwrap();
    assert_eq!(
        list.images().next().unwrap().to_string(),
        "r.example/team/app:1"
    );
    fs::remove_file(&path).unwrap();
    file.write(&list);
    assert_eq!(fs::read_to_string(&path).unwrap(), FORMAT_1);

    let unconfirmed = FORMAT_1.replace(r#""images":"#, r#""images":[],"unconfirmed":"#);
    let list = read(&unconfirmed).unwrap();
    assert_eq!((list.confirmed().summary(), list.images().count()), (0, 1));
    assert!(file.write(&list));
    assert_eq!(fs::read_to_string(&path).unwrap(), unconfirmed);

    assert_eq!(read(&FORMAT_1[..100]).unwrap().summary(), 0);
    let newer = read(r#"{"format":2,"images":{}}"#);
    assert!(matches!(newer, Err(ImportsFileError::NewerFormat(_, 2))));
}
