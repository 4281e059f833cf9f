use super::*;
use crate::name::Reference;
use crate::oci::ImageName;

const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

fn covers(block: &str, image: &str) -> bool {
    let block: Blocked = block.parse().unwrap();
    let image: ImageName = image.parse().unwrap();
    let Reference::Tag(tag) = &image.reference else {
        panic!("{image} has no tag");
    };
    block.covers(&RepositorySpellings::of(&image.repository), Some(tag))
}

/// What nodes and managers of earlier versions accept.
fn is_in_the_old_grammar(text: &str) -> bool {
    let fits = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || b"*/.-_:".contains(&it);
    let parts = text.split_once('/');
    let has_both = parts.is_some_and(|(first, rest)| !first.is_empty() && !rest.is_empty());
    text.parse::<Digest>().is_ok()
        || text == "*"
        || text.len() <= 512 && text.bytes().all(fits) && has_both
}

#[test]
fn every_form_of_a_name_blocks_its_image() {
    for block in [
        "nginx",
        "nginx:1.27",
        "nginx:1.*",
        "nginx:*",
        "nginx*",
        "*nginx*",
        "*:1.27",
        "*",
        "*/nginx",
        "library/nginx",
        "library/*",
        "lib*/nginx",
        "docker.io/*",
        "docker.io/nginx",
        "docker.io/ngi*",
        "Docker.IO/library/nginx:1.27",
        "docker.io:443/nginx",
        "*.docker.io/*",
        "index.docker.io/library/nginx",
        "registry-1.docker.io/library/nginx",
        "docker://nginx:1.27",
    ] {
        assert!(covers(block, "nginx:1.27"), "{block}");
    }
    assert!(covers("r.test:5000/a:RC1", "r.test:5000/a:RC1"));
    assert!(covers("r.test:*/a", "r.test:5000/a"));
    assert!(covers("*_b/c", "r.test/a_b/c"));
}

#[test]
fn a_block_spares_other_images() {
    for (block, image) in [
        ("nginx:1.27", "nginx:1.27.1"),
        ("nginx:1.27", "nginx"),
        ("nginx", "bitnami/nginx"),
        ("nginx", "quay.io/library/nginx"),
        ("quay.io/a/b", "quay.io/a/bc"),
        ("docker.io/evil/*", "ghcr.io/evil/a"),
        ("r.test/a", "r.test:5000/a"),
        ("hf://team/model", "hf://team/model-2"),
        ("hf://team/model", "hf://datasets/team/model"),
        ("hf://team/model@v1", "hf://team/model"),
        (DIGEST, "nginx"),
    ] {
        assert!(!covers(block, image), "{block} {image}");
    }
    let nginx: ImageName = "nginx".parse().unwrap();
    let covers_all = |block: &str| {
        let block: Blocked = block.parse().unwrap();
        block.covers(&RepositorySpellings::of(&nginx.repository), None)
    };
    assert!(covers_all("nginx:*") && !covers_all("nginx:latest"));
}

#[test]
fn a_model_is_blocked_in_any_case_of_its_name() {
    for block in [
        "hf://Team/Model",
        "hf://team/model",
        "hf://team/model@refs/pr/1",
        "hf://Team/*",
        "hf://team/Mod*",
        "huggingface.co/Team/Model",
        "huggingface.co/models/team/model",
        "huggingface.co/models/team--1/model--1/refs__pr__1:latest",
    ] {
        for model in ["hf://Team/Model@refs/pr/1", "hf://team/MODEL@refs/pr/1"] {
            assert!(covers(block, model), "{block} {model}");
        }
    }
    assert!(covers("huggingface.co/datasets/a/b", "hf://datasets/a/b"));
}

#[test]
fn a_registry_without_a_dot_is_blocked_by_its_name() {
    let repository = Repository {
        registry: "reg".parse().unwrap(),
        name: "app".parse().unwrap(),
    };
    let covers = |block: &str| {
        let block: Blocked = block.parse().unwrap();
        block.covers(&RepositorySpellings::of(&repository), None)
    };
    assert!(covers("reg/app") && covers("reg/*") && !covers("docker.io/*"));
}

#[test]
fn what_would_block_nothing_is_refused_with_advice() {
    for (text, advice) in [
        ("https://docker.io/library/nginx", "without https://"),
        ("docker.io/library/nginx/", "docker.io/library/nginx/*"),
        ("ghcr.io", "ghcr.io/*"),
        ("localhost:5000", "localhost:5000/*"),
        ("*.example.com", "*.example.com/*"),
        ("sha256:e3b0c44298fc", "whole digest"),
        (&DIGEST[7..], "whole digest"),
        ("nginx@sha256:*", "whole digest"),
        ("r.test/A", "lower-case"),
        ("r.test//a", "lower-case"),
        ("/a", "lower-case"),
        ("", "lower-case"),
        ("r.test_5000/a", "host name"),
        ("nginx:", "tag"),
        ("hf://a/b/c", "hf://team/model"),
        ("huggingface.co/models/a/b:v1", "revision"),
    ] {
        let refused = text.parse::<Blocked>().unwrap_err().to_string();
        assert!(refused.contains(advice), "{refused}");
    }
}

#[test]
fn forms_of_one_block_are_the_same() {
    for (one, other) in [
        ("nginx:1.27", "docker.io/library/nginx:1.27"),
        ("nginx:*", "library/nginx"),
        (&format!("nginx:1@{DIGEST}"), DIGEST),
        ("hf://Team/Model", "huggingface.co/models/team/model/*"),
        ("https://r.test/a", "https://r.test/a"),
    ] {
        assert!(Blocked::is_same(one, other), "{one} {other}");
    }
    assert!(!Blocked::is_same("nginx", "nginx:1.27"));
    assert!(!Blocked::is_same("a/", "b/"));
}

#[test]
fn mutated_blocks_have_a_normal_form_that_earlier_versions_accept() {
    let with_digest = format!("r.test/a:b@{DIGEST}");
    let good = [
        "*",
        "*:RC*",
        "docker://index.docker.io/nginx:1.27",
        "r.*:5000/a/*",
        "hf://datasets/Team/d*@refs/pr/1",
        "huggingface.co/Team/Model",
        &with_digest,
    ];
    darner_mutate::each_text("blocks", &good, |text| {
        let Ok(blocked) = text.parse::<Blocked>() else {
            return;
        };
        let normal = blocked.to_string();
        assert!(is_in_the_old_grammar(&normal), "{text} {normal}");
        assert_eq!(normal.parse(), Ok(blocked), "{text}");
    });
}
