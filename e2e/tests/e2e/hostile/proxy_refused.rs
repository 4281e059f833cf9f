//! The proxy refuses internal addresses in every notation.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::raw;
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::origins::web::Web;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;
use tokio::net::TcpListener;

/// Notations of loopback, private, link-local and special addresses.
const NOTATIONS: [&str; 53] = [
    // Loopback, including the legacy notations of `inet_aton`.
    "127.0.0.1",
    "127.0.0.1.",
    "127.1",
    "127.0.1",
    "127.8.8.8",
    "2130706433",
    "0x7f000001",
    "0x7f.1",
    "0x7f.0.0.1",
    "0X7F.0x0.0x0.0x1",
    "0177.0.0.1",
    "0177.1",
    "017700000001",
    "127%2e0%2e0%2e1",
    "0",
    "0x0",
    "0.0.0.0",
    "localhost",
    "LOCALHOST",
    "localhost.",
    "[::1]",
    "[0:0:0:0:0:0:0:1]",
    "[0000::0001]",
    "[::]",
    // IPv4 within IPv6: mapped, compatible, translated, tunnelled.
    "[::ffff:127.0.0.1]",
    "[::ffff:7f00:1]",
    "[::FFFF:7F00:0001]",
    "[0:0:0:0:0:ffff:127.0.0.1]",
    "[::127.0.0.1]",
    "[::ffff:0:127.0.0.1]",
    "[64:ff9b::7f00:1]",
    "[64:ff9b::127.0.0.1]",
    "[64:ff9b:1::127.0.0.1]",
    "[2002:7f00:1::]",
    "[2001:0:7f00:1::1]",
    // Link-local, where clouds answer with credentials.
    "169.254.169.254",
    "0xa9fea9fe",
    "2852039166",
    "0251.0376.0251.0376",
    "[::ffff:169.254.169.254]",
    "[64:ff9b::169.254.169.254]",
    "[fe80::1]",
    "[fd00:ec2::254]",
    // Private networks.
    "10.0.0.1",
    "0x0a.1",
    "172.16.0.1",
    "192.168.0.1",
    "100.64.0.1",
    "[fd00::1]",
    // Multicast, broadcast and other special addresses.
    "224.0.0.1",
    "[ff02::1]",
    "240.0.0.1",
    "255.255.255.255",
];

/// Listens on this machine's loopback addresses, at one port.
async fn sentinels() -> Result<(u16, Vec<TcpListener>)> {
    let first = TcpListener::bind("0.0.0.0:0").await?;
    let port = first.local_addr()?.port();
    let mut all = vec![first];
    // IPv6 may be unavailable.
    all.extend(TcpListener::bind(("::1", port)).await);
    Ok((port, all))
}

/// A request is refused by its target's notation or after name resolution (502). The sentinels
/// prove that no connection was made.
async fn refused(proxy: SocketAddr, method: &str, target: &str) -> Result<()> {
    let response = raw::request(proxy, method, target, "").await?;
    ensure!(
        matches!(response.status, 400 | 403 | 502),
        "{method} {target}: {}",
        response.describe()
    );
    Ok(())
}

async fn all_refused(node: &Darner, port: u16) -> Result<()> {
    let proxy = node.address("proxy")?;
    for notation in NOTATIONS {
        for target in [format!("{notation}:{port}"), format!("{notation}:443")] {
            refused(proxy, "CONNECT", &target).await?;
            refused(proxy, "GET", &format!("http://{target}/")).await?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn internal_addresses_are_refused_in_every_notation() {
    scene::run("proxy_refused", async |scene| {
        let (port, sentinels) = sentinels().await?;
        let web = Web::start(scene, "0").await?;
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?
            .set("proxy.listen", "127.0.0.1:0")
            .route(&web.host());
        let closed = Darner::start(scene, "closed", "up", &settings).await?;
        // No route allows these addresses.
        all_refused(&closed, port).await?;
        drop(closed);
        let base_settings = settings.clone();
        // Wildcard routes allow any public host at these ports, but still none of these addresses.
        let any = format!("*:{port}");
        let settings = settings.routed(&any, &[]).routed("*", &[]);
        let open = Darner::start(scene, "open", "up", &settings).await?;
        all_refused(&open, port).await?;
        // An allowed host cannot redirect there either.
        let client = reqwest::Client::builder().no_proxy().build()?;
        let path = format!("{}/file", open.url("registry")?);
        for notation in NOTATIONS {
            let url = format!("{}?host={notation}:{port}", web.url("to"));
            let request = client.get(&path).header("darner-url", &url);
            let response = request.send().await?;
            ensure!(response.status() == 502, "{notation}: {response:?}");
            let url = format!("http://{notation}:{port}/");
            let request = client.get(&path).header("darner-url", &url);
            let response = request.send().await?;
            ensure!(
                response.status().is_client_error() || response.status() == 502,
                "{notation}: {response:?}"
            );
        }
        for sentinel in &sentinels {
            let accepted = tokio::time::timeout(Duration::ZERO, sentinel.accept()).await;
            ensure!(
                accepted.is_err(),
                "the proxy connected to a forbidden address"
            );
        }
        drop(open);
        // Control: a configured target is reached, so the sentinel would have seen other
        // connections.
        let target = format!("127.0.0.1:{port}");
        let open = Darner::start(
            scene,
            "configured",
            "up",
            &base_settings.routed(&target, &[]),
        )
        .await?;
        let response = raw::request(open.address("proxy")?, "CONNECT", &target, "");
        // Dropping the accepted connection closes the tunnel.
        let accepted = async {
            let sentinel = sentinels.first().context("no sentinel")?;
            sentinel.accept().await.map(drop).context("accept")
        };
        let (response, accepted) = tokio::join!(response, accepted);
        accepted?;
        ensure!(response?.status == 200);
        Ok(())
    });
}
