//! Docker's archive without an index.

use super::*;

const LAYER: &[u8] = b"layer";

fn config() -> String {
    format!(
        r#"{{"rootfs":{{"diff_ids":["{}"]}}}}"#,
        Digest::sha256(LAYER)
    )
}

/// `layer` is the path and the content of the image's layer. The archive also has the plain layer
/// as `b/layer.tar`.
fn saved(config_path: &str, layer: (&str, &[u8])) -> TestFiles {
    let list = json!([{ "Config": config_path, "RepoTags": ["app", "r.example/app:1"], "Layers": [layer.0] }]);
    vec![
        file(config_path, config()),
        file("b/layer.tar", "layer"),
        (layer.0.to_owned(), layer.1.to_vec()),
        file("manifest.json", list),
    ]
}

fn made_manifest(files: TestFiles) -> String {
    let archive = archive(files, EntryType::Regular);
    check(
        summary(&archive, None),
        &[
            "docker.io/library/app:latest 3",
            "r.example/app:1 3",
            "not the registry's",
        ],
    );
    let bundle = open(&[&archive]).unwrap();
    let read = |digest| {
        bundle
            .blob(digest)
            .unwrap()
            .unwrap()
            .0
            .read_at(0, 4096)
            .unwrap()
    };
    let image = &plan(&[&archive], None).unwrap().images[0];
    assert!(
        image
            .contents
            .iter()
            .all(|it| it.digest.matches(&read(&it.digest)))
    );
    String::from_utf8(read(&image.digest)).unwrap()
}

#[test]
fn the_manifest_has_the_same_bytes_wherever_the_files_are() {
    let (config, layer) = (Digest::sha256(config().as_bytes()), Digest::sha256(LAYER));
    let expected = format!(
        r#"{{"schemaVersion":2,"mediaType":"application/vnd.docker.distribution.manifest.v2+json","config":{{"mediaType":"application/vnd.docker.container.image.v1+json","digest":"{config}","size":99}},"layers":[{{"mediaType":"application/vnd.docker.image.rootfs.diff.tar","digest":"{layer}","size":5}}]}}"#
    );
    for files in [
        saved("config.json", ("./a.tar", LAYER)),
        saved(&config.to_string(), ("a/layer.tar", b"-> ../b/layer.tar")),
        saved(
            &format!("{}.json", config.hex()),
            ("a/layer.tar", b"=> b/layer.tar"),
        ),
    ] {
        assert_eq!(made_manifest(files), expected);
    }
}

#[test]
fn a_compressed_layer_stays_as_it_is() {
    for (layer, media_type) in [(gzip(LAYER), "diff.tar.gzip"), (zstd(LAYER), "v1.tar+zstd")] {
        let digest = Digest::sha256(&layer);
        for path in ["layer.tar", &format!("{}.tar.gz", digest.hex())] {
            let manifest = made_manifest(saved("config.json", (path, &layer)));
            assert!(
                manifest.contains(&format!(r#"{media_type}","digest":"{digest}""#)),
                "{manifest}"
            );
        }
    }
}

#[test]
fn damage_does_not_become_another_image() {
    let name = format!("{}.tar.gz", Digest::sha256(&gzip(LAYER)).hex());
    for (files, expected) in [
        (
            saved("config.json", (&name, &gzip(b"other"))),
            "does not have that digest",
        ),
        (
            saved(&Digest::sha256(b"other").to_string(), ("a", LAYER)),
            "does not have that digest",
        ),
        (
            saved("config.json", ("a", &zstd(&vec![0; 4 << 20]))),
            "times its size",
        ),
        (saved("config.json", ("a", b"-> absent")), r#"lacks "a""#),
        (
            vec![file("manifest.json", r#"[{"Config":"../a"}]"#)],
            "leads out",
        ),
        (
            vec![
                file("a", config()),
                file("manifest.json", r#"[{"Config":"a"}]"#),
            ],
            "number of layers",
        ),
    ] {
        check(
            summary(&archive(files, EntryType::Regular), None),
            &[expected],
        );
    }
}

#[test]
fn mutated_lists_and_configurations_give_whole_images_or_an_error() {
    let files = saved("config.json", ("a", &zstd(LAYER)));
    darner_mutate::each("docker-archives", &[&files[0].1, &files[3].1], |bytes| {
        if serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok() {
            let mut files = files.clone();
            files[if bytes.starts_with(b"[") { 3 } else { 0 }].1 = bytes.to_vec();
            check_whole_or_refused(&archive(files, EntryType::Regular), None);
        }
    });
}
