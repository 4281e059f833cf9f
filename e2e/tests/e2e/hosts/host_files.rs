//! The hosts.toml files of a mirror's pod change neither which hosts containerd asks nor what it
//! trusts, and the mirror takes its authorities from the node's own files.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::ContainerdHost;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::{start_up, up_settings};
use darner_e2e::darner::{self, Darner};
use darner_e2e::data::tree;
use darner_e2e::network::authority::TestAuthority;
use darner_e2e::network::tunnel::Tunnel;
use darner_e2e::registry::nginx::Nginx;
use darner_e2e::registry::strict::HOST;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process, wait};

fn write(root: &Path, name: &str, text: &str) -> Result<()> {
    let path = root.join(name);
    fs::create_dir_all(path.parent().context("no directory")?)?;
    Ok(fs::write(path, text)?)
}

/// A node whose containerd reads the directories `certs.d` and `second`.
async fn node(scene: &Scene) -> Result<ContainerdHost> {
    let names = scene.path("names");
    fs::write(&names, format!("127.0.0.1 localhost {HOST}\n"))?;
    let host = ContainerdHost::of(&System::of(Release::Bookworm, &names), scene, "node").await?;
    let key = "[plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"/etc/containerd/certs.d:/etc/containerd/second\"\n";
    write(&host.etc(), "config.toml", &(host.settings()? + key))?;
    Ok(host)
}

/// Runs the command as the chart does: the node's directories have other paths than for containerd.
async fn sidecar(host: &ContainerdHost, mirror: &str, flag: &str) -> Result<()> {
    let mut command = darner::command()?;
    command.args(["setup", "hosts-file", flag, "--mirror", mirror]);
    command
        .args(["--node-certs-dir=/etc/containerd/certs.d", "--root"])
        .arg(host.root());
    command.arg("--certs-dir").arg(host.etc().join("certs.d"));
    process::run(command).await.map(drop)
}

/// Serves `upstream` as [`HOST`] with TLS. `more` are further settings of the server.
pub(super) async fn with_tls(
    scene: &Scene,
    upstream: &TestUpstream,
    authority: &TestAuthority,
    more: &str,
) -> Result<(Nginx, SocketAddr)> {
    let pair = authority.certify("registry", &[HOST])?;
    let address: SocketAddr = machine::fixed_port()?.parse()?;
    let server = format!(
        "server {{ listen {address} ssl; ssl_certificate {}; ssl_certificate_key {}; {more}\n\
         location / {{ proxy_pass {}; }} }}\n",
        pair.certificate.display(),
        pair.key.display(),
        upstream.url()
    );
    Ok((
        Nginx::start(scene, "company", &server, address).await?,
        address,
    ))
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn containerd_trusts_and_shows_the_same_certificates_as_before() {
    scene::run("host_files_trust", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let authority = TestAuthority::new(scene, "authority")?;
        let demand = format!(
            "ssl_verify_client on; ssl_client_certificate {};",
            authority.file().display()
        );
        let (_registry, address) = with_tls(scene, &upstream, &authority, &demand).await?;
        let client = authority.certify("client", &["client"])?;
        let certificates = [
            ("ca.crt", authority.file()),
            ("me.cert", &client.certificate),
            ("me.key", &client.key),
        ];
        let name = format!("{HOST}:{}", address.port());
        let image = &upstream.images.tiny;
        let reference = image.reference(&name);
        let host = node(scene).await?;
        let containerd = host.start().await?;
        let can_pull = async || match containerd.pull(&reference).await {
            Ok(_) => containerd.remove(image, &reference).await.map(|()| true),
            Err(_) => Ok(false),
        };
        let table = |trust| {
            Some(format!(
                "[host.\"https://{name}\"]\nclient = [[\"me.cert\", \"me.key\"]]\n{trust}\n"
            ))
        };
        let stopped = "http://127.0.0.1:1";
        let roots = ["certs.d", "second"].map(|root| host.etc().join(root));
        for root in &roots {
            for (directory, file, expected) in [
                ("_default", None, true),
                (&name, None, true),
                (&name, table("ca = \"ca.crt\""), true),
                (&name, table("skip_verify = true"), true),
                (&name, Some(String::new()), true),
                (&name, table(""), false),
                ("other.test", None, false),
            ] {
                let directory = root.join(directory);
                let case = format!("{directory:?} with {file:?}");
                fs::create_dir_all(&roots[0])?;
                for (name, source) in certificates {
                    write(&directory, name, &fs::read_to_string(source)?)?;
                }
                file.map(|text| write(&directory, "hosts.toml", &text))
                    .transpose()?;
                let before = tree::read(&host.etc())?;
                ensure!(can_pull().await? == expected, "without darner: {case}");
                sidecar(&host, stopped, "--adopt").await?;
                ensure!(roots[0].join("_default/hosts.toml").exists(), "{case}");
                ensure!(can_pull().await? == expected, "{case}");
                sidecar(&host, stopped, "--remove").await?;
                ensure!(tree::read(&host.etc())? == before, "files are left: {case}");
                fs::remove_dir_all(directory)?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_file_with_a_cache_is_adopted_only_by_a_mirror_that_reads_that_cache() {
    scene::run("host_files_cache", async |scene| {
        let cache = TestUpstream::start(scene).await?;
        let up = start_up(scene, &cache).await?;
        let host = node(scene).await?;
        let containerd = host.start().await?;
        let image = &cache.images.tiny;
        for (url, is_read) in [
            (format!("{}/approved", cache.url()), false),
            (cache.url(), true),
        ] {
            let text = format!("server = \"{url}\"\n[host.\"{url}\"]\n");
            write(&host.etc(), &format!("certs.d/{NAME}/hosts.toml"), &text)?;
            sidecar(&host, &up.url("registry")?, "--adopt").await?;
            let pulled = containerd.pull(&image.reference(NAME)).await;
            let served = up.metrics().await?.sum("darner_served_bytes_total", "");
            ensure!(
                pulled.is_ok() == is_read && (served > 0.0) == is_read,
                "{url}: {pulled:?}, {served}"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn the_mirror_follows_the_authority_of_an_unnamed_registry_and_the_doctor_sees_that() {
    scene::run("host_files_authority", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let authority = TestAuthority::new(scene, "authority")?;
        let (_registry, address) = with_tls(scene, &upstream, &authority, "").await?;
        let tunnel = Tunnel::start(&format!("{HOST}:443"), address).await?;
        let host = node(scene).await?;
        let settings = up_settings(scene, &upstream)?
            .set("runtimes.host_root", host.root().display().to_string());
        let environment = [("HTTPS_PROXY", &*tunnel.url()), ("NO_PROXY", "")];
        let up = Darner::start_in(scene, "up", "up", &settings, &environment).await?;
        let image = &upstream.images.tiny;
        let reference = image.reference(HOST);
        let listen = format!("registry.listen={}", up.address("registry")?);
        // The command has neither the mirror's settings nor its proxy.
        let doctor_says = async |begin: &str, part: &str| {
            let mut command = darner::command().ok()?;
            command.args(["doctor", "--set", &listen, "--image", &reference]);
            let printed = String::from_utf8(process::finish(command).await.ok()?.stdout).ok()?;
            let begin = format!("{begin} {HOST}");
            printed
                .lines()
                .any(|line| line.starts_with(&begin) && line.contains(part))
                .then_some(())
        };
        let pem = fs::read_to_string(authority.file())?;
        write(&host.etc(), &format!("second/{HOST}/ca.crt"), &pem)?;
        sidecar(&host, &up.url("registry")?, "--leave-foreign").await?;
        host.start().await?.pull(&reference).await?;
        upstream.check_read_once(image)?;

        let second = host.etc().join("second");
        fs::rename(second.join(HOST), second.join("other.test"))?;
        wait::until("distrust", async || {
            doctor_says("BROKEN   upstream", "certificate").await
        })
        .await?;
        fs::rename(second.join("other.test"), second.join(HOST))?;
        wait::until("trust", async || {
            doctor_says("ok       upstream", "has").await
        })
        .await
    });
}
