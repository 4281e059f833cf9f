//! More clients at the same time than the server answers in parallel.

use super::*;

/// More than the buffers of a connection hold.
const LARGE: usize = 16 << 20;
/// Nearly the maximum size of a manifest, and more than the buffers of a connection hold.
const LONG: usize = (4 << 20) - 1000;

/// A client that sends a request and reads only the status.
async fn request_status(front: &RegistryFront, path: &str) -> (String, TcpStream) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 << 10).unwrap();
    let mut client = socket.connect(front.address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: here\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    client.read_exact(&mut status).await.unwrap();
    (String::from_utf8_lossy(&status[9..]).into_owned(), client)
}

async fn all_are_answered(front: &RegistryFront, path: &str) {
    let mut clients = Vec::new();
    for _ in 0..8 {
        let (status, client) = request_status(front, path).await;
        assert_eq!(status, "200");
        clients.push(client);
    }
}

fn long_manifest(fake: &MockRegistry) -> String {
    let note = "x".repeat(LONG);
    let manifest = format!(r#"{{"schemaVersion":2,"layers":[],"annotations":{{"a":"{note}"}}}}"#);
    let digest = fake.put("a", MANIFEST, manifest.as_bytes());
    format!("/v2/a/manifests/{digest}")
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_clients_do_not_block_other_clients() {
    let fake = MockRegistry::start();
    let image = fake.image("a", LARGE);
    let front = RegistryFront::with(&fake, |settings| settings.registry.max_requests = 1).await;
    let path = format!("/v2/a/blobs/{}", image.layer);
    // During the download, and when the content is stored.
    all_are_answered(&front, &path).await;
    front.until_stored(&path, &[]).await;
    all_are_answered(&front, &path).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_manifests_are_sent_from_their_files() {
    let fake = MockRegistry::start();
    let path = long_manifest(&fake);
    let front = RegistryFront::with(&fake, |settings| settings.registry.max_requests = 1).await;
    front.until_stored(&path, &[]).await;
    all_are_answered(&front, &path).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_manifests_in_memory_count_until_they_were_sent() {
    let fake = MockRegistry::start();
    let path = long_manifest(&fake);
    let change = |settings: &mut Settings| {
        settings.registry.max_requests = 1;
        settings.store.capacity = Some(1 << 20);
    };
    let front = RegistryFront::with(&fake, change).await;
    let (first, held) = request_status(&front, &path).await;
    assert_eq!(first, "200");
    assert_eq!(request_status(&front, &path).await.0, "503");
    drop(held);
    assert_eq!(request_status(&front, &path).await.0, "200");
}
