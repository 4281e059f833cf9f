//! A real Gitea on PostgreSQL, behind a proxy that counts what its container registry sends.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use darner_mock::RegistryContent;
use serde_json::json;

use crate::clients::runtime::{PASSWORD, USER};
use crate::cluster::postgres::Postgres;
use crate::data::image::TestImage;
use crate::machine;
use crate::process::{self, TestProcess};
use crate::registry::distribution::Pusher;
use crate::registry::upstream::TestUpstream;
use crate::scene::Scene;

/// An organization's visibility, which also applies to its images.
#[derive(Debug, Clone, Copy)]
pub enum GiteaVisibility {
    Public,
    Private,
}

/// A running Gitea with one account, [`USER`].
#[derive(Debug)]
pub struct Gitea {
    /// Nodes and clients use its URL.
    pub proxy: TestUpstream,
    address: SocketAddr,
    // In this order: Gitea must end before its database.
    _process: TestProcess,
    pub database: Postgres,
}

impl Gitea {
    pub async fn start(scene: &Scene, binary: &Path) -> Result<Self> {
        let database = Postgres::start().await?;
        let address = machine::fixed_port()?.parse()?;
        let proxy = TestUpstream::proxy_for(scene, address).await?;
        let home = scene.make_directory("gitea")?;
        fs::write(home.join("app.ini"), settings(address, &proxy, &database))?;

        let web = command(binary, &home, &["web"])?;
        let mut process = TestProcess::start("gitea", web, &scene.path("gitea.log"))?;
        let is_listening = |_: &str| std::net::TcpStream::connect(address).ok().map(drop);
        process.wait_output("its listener", is_listening).await?;

        let mut create = command(binary, &home, &["admin", "user", "create"])?;
        create.args(["--username", USER, "--password", PASSWORD]);
        create.args(["--email=user@example.test", "--must-change-password=false"]);
        process::run(create).await?;
        Ok(Self {
            proxy,
            address,
            _process: process,
            database,
        })
    }

    /// Creates the organization that the image's repository starts with, and pushes the image. The
    /// proxy does not count that.
    pub async fn push(
        &self,
        content: &RegistryContent,
        image: &TestImage,
        visibility: GiteaVisibility,
    ) -> Result<()> {
        let (name, _) = image
            .repository
            .split_once('/')
            .context("no organization")?;
        let visibility = match visibility {
            GiteaVisibility::Public => "public",
            GiteaVisibility::Private => "private",
        };
        let http = reqwest::Client::builder().no_proxy().build()?;
        http.post(format!("http://{}/api/v1/orgs", self.address))
            .basic_auth(USER, Some(PASSWORD))
            .header("content-type", "application/json")
            .body(json!({"username": name, "visibility": visibility}).to_string())
            .send()
            .await?
            .error_for_status()?;
        let pusher = Pusher::with_password(self.address, USER, PASSWORD)?;
        pusher.image(content, image).await
    }
}

fn command(binary: &Path, home: &Path, arguments: &[&str]) -> Result<Command> {
    // Gitea does not start without Git, which conda-forge installs beside it.
    let binary = binary.canonicalize()?;
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let beside = binary.parent().map(Path::to_owned);
    let path = std::env::join_paths(std::env::split_paths(&inherited).chain(beside))?;
    let mut command = Command::new(binary);
    command.env("PATH", path).env("HOME", home);
    command.arg("--work-path").arg(home);
    command.arg("--config").arg(home.join("app.ini"));
    command.args(arguments);
    Ok(command)
}

/// Gitea runs as the tests' user, because another one may be unable to enter the build directory.
/// Its challenges name the token service below `ROOT_URL`.
fn settings(address: SocketAddr, proxy: &TestUpstream, database: &Postgres) -> String {
    let (ip, port, url) = (address.ip(), address.port(), proxy.url());
    let socket = database.socket_directory().display();
    format!(
        "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n\
         [server]\nHTTP_ADDR = {ip}\nHTTP_PORT = {port}\nROOT_URL = {url}/\nDISABLE_SSH = true\n\
         [database]\nDB_TYPE = postgres\nHOST = {socket}\nNAME = postgres\nUSER = darner\n\
         [security]\nINSTALL_LOCK = true\n\
         [oauth2]\nENABLED = false\n\
         [cron.update_checker]\nENABLED = false\n"
    )
}
