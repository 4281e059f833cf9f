//! Carries a release to a cluster without a route, with the commands of docs/how-to/air-gapped.md
//! as they stand.

mod office;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::members;
use darner_e2e::cluster::settings_without_upstream;
use darner_e2e::darner::Darner;
use darner_e2e::network::netns;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process};
use darner_proto::digest::Digest;
use office::{DOCKER, OCI, Office};

const REGISTRY: &str = "registry.example";
const GUIDE: &str = include_str!("../../../../docs/how-to/air-gapped.md");

/// The guide's first block of commands that has these words.
fn guide(words: &str) -> Result<&'static str> {
    let mut blocks = GUIDE
        .split("```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks
        .find(|block| block.contains(words))
        .with_context(|| format!("the guide has no {words:?}"))
}

/// A shell whose home and directory are the scene.
fn shell(scene: &Scene, system: &System, line: &str) -> Result<Command> {
    let mut command = system.command("bash")?;
    command.args(["-eo", "pipefail", "-c", &format!("cd\n{line}")]);
    let path = format!(
        "{}:/usr/sbin:/usr/bin:/sbin:/bin",
        scene.path("bin").display()
    );
    command
        .env_clear()
        .env("HOME", scene.path(""))
        .env("PATH", path);
    Ok(command)
}

async fn check_ends(command: Command, status: i32, words: &str) -> Result<()> {
    let output = process::finish(command).await?;
    ensure!(
        output.status.code() == Some(status)
            && String::from_utf8_lossy(&output.stderr).contains(words),
        "{words}: {output:?}"
    );
    Ok(())
}

/// Three mirrors in a network namespace that has only loopback. The first has the default port and
/// directory.
struct ClosedSite<'a> {
    scene: &'a Scene,
    system: System,
    /// Pulls through the last mirror.
    containerd: Containerd,
    _nodes: Vec<Darner>,
}

impl<'a> ClosedSite<'a> {
    async fn start(scene: &'a Scene) -> Result<Self> {
        let mut nodes: Vec<Darner> = Vec::new();
        for name in ["first", "second", "third"] {
            let settings = members::with_key(scene, settings_without_upstream(scene, name)?)?;
            let settings = members::gossiping(settings, nodes.first())?;
            let (mut command, settings) = match nodes.first() {
                Some(first) => (netns::enter(first.id())?, settings),
                None => {
                    let mut alone = Command::new("unshare");
                    alone.args(["--net", "sh", "-ec", "ip link set lo up; exec \"$@\"", "sh"]);
                    let data = scene.path(".local/state/darner").display().to_string();
                    (
                        alone,
                        settings
                            .set("registry.listen", "127.0.0.1:7420")
                            .set("data_dir", data),
                    )
                }
            };
            command
                .env_clear()
                .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
                .arg(machine::darner()?);
            nodes.push(Darner::start_by(scene, name, "mirror", &settings, command).await?);
        }
        netns::within(nodes[0].id(), async || {
            members::settled(&Vec::from_iter(&nodes)).await
        })?;
        let system = System::of_process(nodes[0].id());
        let containerd = Containerd::start_of(
            system.clone(),
            scene,
            "containerd",
            &nodes[2].url("registry")?,
        )
        .await?;
        Ok(Self {
            scene,
            system,
            containerd,
            _nodes: nodes,
        })
    }

    fn command(&self, line: &str) -> Result<Command> {
        let (mut command, ctr) = (
            shell(self.scene, &self.system, line)?,
            self.containerd.ctr()?,
        );
        command.envs(
            ctr.get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        command.env(
            "CONTAINERD_ADDRESS",
            ctr.get_args().last().context("ctr has no socket")?,
        );
        Ok(command)
    }

    async fn run(&self, line: &str) -> Result<String> {
        Ok(String::from_utf8(
            process::run(self.command(line)?).await?.stdout,
        )?)
    }
}

async fn open_office(scene: &Scene) -> Result<Office<'_>> {
    symlink(
        machine::darner()?,
        scene.make_directory("bin")?.join("darner"),
    )?;
    Office::start(scene).await
}

async fn carry(scene: &Scene, count: usize, cosign: Option<&Path>) -> Result<()> {
    let office = open_office(scene).await?;
    let signed = office.push("team/app", "1", OCI).await?;
    let signature_tag = format!("sha256-{}.sig", signed.hex());
    if let Some(cosign) = cosign {
        symlink(cosign, scene.path("bin/cosign"))?;
        // As a referrer, and under a tag as cosign 2 does.
        let sign = format!(
            "cosign sign --yes --key cosign.key --use-signing-config=false --tlog-upload=false {REGISTRY}/team/app@{signed}"
        );
        office.run(&format!("export COSIGN_PASSWORD=; cosign generate-key-pair; {sign}; {sign} --new-bundle-format=false")).await?;
    } else {
        office.push("team/app", &signature_tag, OCI).await?;
    }
    let pinned = office.push("team/pinned", "1", DOCKER).await?;
    let mut names = vec![
        format!("{REGISTRY}/team/app:1"),
        format!("{REGISTRY}/team/pinned:1@{pinned}"),
        format!("{REGISTRY}/team/pinned:1"),
    ];
    for number in 2..count {
        let repository = format!("team/part-{number}");
        office
            .push(&repository, "1", [OCI, DOCKER][number % 2])
            .await?;
        names.push(format!("{REGISTRY}/{repository}:1"));
    }
    fs::write(scene.path("images.txt"), names.join("\n"))?;
    let first = office.run(guide("-o release")?).await?;
    ensure!(
        String::from_utf8_lossy(&first.stdout).lines().count() == names.len(),
        "{first:?}"
    );
    let second = office.run(guide("-o release")?).await?;
    ensure!(
        second.stdout == first.stdout && second.stderr.ends_with(b"; 0 B fetched\n"),
        "{second:?}"
    );

    office.push("team/app", "2", OCI).await?;
    let next = format!("{REGISTRY}/team/app:2");
    fs::write(
        scene.path("images.txt"),
        format!("{}\n{next}", names.join("\n")),
    )?;
    office.run(guide("--without")?).await?;
    let base = Digest::sha256(&office.base).hex();
    ensure!(!scene.path("update/blobs/sha256").join(&base).exists());

    let site = ClosedSite::start(scene).await?;
    check_ends(
        site.command("darner import update")?,
        1,
        "Nothing was imported",
    )
    .await?;
    site.run(guide("darner import release")?).await?;
    for name in &names {
        site.containerd.pull(name).await?;
    }
    site.run(guide("darner import update")?).await?;
    site.containerd.pull(&next).await?;
    ensure!(!scene.path("update/unfinished").exists());
    office
        .run(&format!(
            "darner pull --direct {next} {REGISTRY}/typo -o half || true"
        ))
        .await?;
    check_ends(site.command("darner import half")?, 0, "did not finish").await?;

    let manifests = format!("curl -sSf http://127.0.0.1:7420/v2/{REGISTRY}/team/app/manifests");
    ensure!(signed.matches(site.run(&format!("{manifests}/1")).await?.as_bytes()));
    site.run(&format!("{manifests}/{signature_tag}")).await?;
    if cosign.is_some() {
        let verify = guide("cosign verify")?.trim_end();
        let as_referrer = site.run(verify).await?;
        let by_tag = site
            .run(&format!("{verify} --new-bundle-format=false"))
            .await?;
        ensure!(
            as_referrer != by_tag && by_tag.contains(&signed.hex()),
            "{as_referrer} {by_tag}"
        );
        check_ends(
            site.command(&verify.replace("app:1", "app:2"))?,
            10,
            "no signatures found",
        )
        .await?;
    }

    let digits = Digest::sha256(site.run(&format!("{manifests}/2")).await?.as_bytes()).hex();
    site.run(&guide("darner images rm")?.replace("5b0bcabd1ed2", &digits[..12]))
        .await?;
    let left = site.run("darner images --imported").await?;
    ensure!(
        left.contains("team/pinned") && !left.contains(&names[0]) && !left.contains(&next),
        "{left}"
    );
    load_node_images(&office, &site).await
}

/// The runtime must have them without a pull, under the names that the kubelet uses.
async fn load_node_images(office: &Office<'_>, site: &ClosedSite<'_>) -> Result<()> {
    office.push("kube-proxy", "1", DOCKER).await?;
    let plugin = office.push("plugin", "1", OCI).await?;
    fs::write(
        site.scene.path("node-images.txt"),
        format!("{REGISTRY}/kube-proxy:1\n{REGISTRY}/plugin@{plugin}\n"),
    )?;
    office.run(guide("node-images.txt")?).await?;
    // In place of the result of `./package image`.
    let own = concat!("darner-", env!("CARGO_PKG_VERSION"), "-image.tar");
    fs::copy(site.scene.path("node-images.tar"), site.scene.path(own))?;
    site.run(guide("images import")?).await?;
    for name in [
        format!("{REGISTRY}/kube-proxy:1"),
        format!("{REGISTRY}/plugin:1@{plugin}"),
    ] {
        darner_e2e::wait::until(&name, async || {
            site.containerd.has(&name).await.ok().filter(|has| *has)
        })
        .await?;
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn four_images_cross_the_gap() {
    scene::run("closed_network", async |scene| carry(scene, 4, None).await);
}

#[test]
#[ignore = "./test all: slow, and needs cosign"]
fn eighty_images_cross_the_gap_and_the_signature_verifies() {
    if let Some(cosign) = machine::optional_tool("cosign") {
        scene::run_for(
            "closed_network_80",
            Duration::from_secs(900),
            async |scene| carry(scene, 80, Some(&cosign)).await,
        );
    }
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn a_pull_in_the_office_says_what_it_lacks() {
    scene::run("closed_network_office", async |scene| {
        let office = open_office(scene).await?;
        let digest = office.push("team/app", "1", OCI).await?;
        office
            .push("team/app", &format!("sha256-{}.sig", digest.hex()), OCI)
            .await?;
        let pull = format!("darner pull {REGISTRY}/team/app:1@{digest} -o app");
        for (line, status, words) in [
            (format!("unshare --net {pull}"), 4, "--direct"),
            (
                format!("env -u SSL_CERT_FILE {pull} --direct"),
                4,
                "SSL_CERT_FILE",
            ),
            (
                format!("DOCKER_CONFIG=none {pull} --direct"),
                5,
                "docker login",
            ),
            (format!("{pull} --direct --without none"), 2, "earlier pull"),
            (
                format!("darner pull --direct {REGISTRY}/typo {REGISTRY}/team/app:1 -o some"),
                1,
                "1 of 2 images",
            ),
            (
                format!(
                    "darner pull --direct {REGISTRY}/team/app:1 --platform linux/arm64 -o some; darner pull --direct {REGISTRY}/team/app:1 --platform linux/amd64 -o some"
                ),
                0,
                "only this platform",
            ),
            (
                format!(
                    "cp -r some old; darner pull --direct {REGISTRY}/team/app:2 --without old -o some"
                ),
                2,
                "a new directory",
            ),
        ] {
            check_ends(office.command(&System::here(), &line)?, status, words).await?;
        }

        let certificates = scene.make_directory(format!("host/etc/docker/certs.d/{REGISTRY}"))?;
        fs::copy(office.authority.file(), certificates.join("ca.crt"))?;
        let host =
            System::of(Release::Bookworm, Path::new("/etc/hosts")).with_files(&scene.path("host"));
        let printed =
            process::run(office.command(&host, &format!("env -u SSL_CERT_FILE {pull} --direct"))?)
                .await?;
        // Other tools see neither the index nor the signature.
        let read = office.run("skopeo inspect --raw oci:app").await?;
        ensure!(
            printed.stdout == format!("{}\n", Digest::sha256(&read.stdout)).as_bytes(),
            "{printed:?}"
        );
        Ok(())
    });
}
