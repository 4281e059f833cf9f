//! The limits that all parts of the mirror share: on [`bandwidth`], on each [`cache`], and the
//! fixed ones below, which users can run into. `docs/reference/limits.md` is generated from those.

pub mod bandwidth;
pub mod cache;

/// Requests of clients.
pub mod requests {
    /// Longer paths and queries are refused.
    pub const MAX_URI: usize = 4 << 10;
    /// The library accepts 100.
    pub const MAX_HEADERS: usize = 64;
    /// Podman's partial pulls name a thousand ranges in one header of some 24 KiB, beside a token.
    pub const MAX_HEAD_BYTES: usize = 64 << 10;
    /// The largest logins, keys of Google's service accounts, have 3 KiB. The token that contains
    /// one must fit into a header.
    pub const MAX_LOGIN_FORM: usize = 24 << 10;
    /// Ranges in one response; requests for more get the whole content. Podman asks for up to
    /// 1,024.
    pub const MAX_PARTS: usize = 2048;
    /// Requests that may wait. Beyond this number, clients are served sooner by the registry
    /// itself.
    pub const MAX_QUEUED: usize = 4096;
}

/// Open connections of each listener.
pub mod connections {
    /// More than the runtimes of any node open: next to 8,192 idle connections there is room for
    /// all others. Each takes about 32 KB.
    pub const CLIENTS: usize = 10_240;
    /// A peer has a connection for each request for pieces. With HTTP/1.1 it has one for each
    /// availability stream too.
    pub const PEERS: usize = 8192;
    /// More than the programs of one machine open.
    pub const PROXY: usize = 2048;
    /// For each of the listeners for pods and for models; more than the pods of one node open.
    pub const PODS: usize = 2048;
}

/// Records of pulls, and what the node lists of its disk.
pub mod records {
    /// Ended records that the node keeps, and that wait for the manager.
    pub const MAX_KEPT: usize = 500;
    /// Log lines in one tick, so that a client in a loop cannot flood the log.
    pub const MAX_LOG_LINES: usize = 50;
    /// Totals of one kind with a name, and those without.
    pub const MAX_ENTRIES: usize = 2048;
    pub const MAX_DISK_ITEMS: usize = 1000;
}

/// Responses of registries and their token services.
pub mod upstream {
    /// A blob up to this size is read with one request, and has connection slots and memory that
    /// larger ones cannot take.
    pub const SMALL_BLOB: u64 = 16 << 20;
    /// Ranges of large blobs that a node reads from one host at once. At 75 MB/s each, they fill 25
    /// Gbit/s.
    pub const MAX_PARALLEL_READS: usize = 40;
    /// As many as Go's clients follow.
    pub const MAX_REDIRECTS: usize = 10;
    /// Go's clients take ten times as much: registries behind other programs send policies of some
    /// kilobytes.
    pub const MAX_HEADERS: usize = 1000;
    /// The same limit as in the containers library. Tokens can be large: they list all groups of
    /// their user.
    pub const MAX_REPLY: usize = 1 << 20;
    /// Hosts without an entry of their own that metrics and reports name. They share a keep-alive
    /// with the configured ones.
    pub const MAX_NAMED_HOSTS: usize = 16;
    /// Names of held images that a node renews in one hourly round. A node rarely has more than a
    /// few hundred images.
    pub const MAX_RENEWALS_PER_ROUND: usize = 1000;
}

/// Responses of web servers.
pub mod files {
    /// As many as wget follows.
    pub const MAX_REDIRECTS: usize = 20;
}

/// A repository's list of tags.
pub mod tags {
    /// Some registries include a description of each image.
    pub const MAX_LIST: usize = 16 << 20;
    /// Limits the memory for lists of very short tags.
    pub const MAX_TAGS: usize = 500_000;
}

/// A commit's list of files on the Hub.
pub mod hub {
    /// Files and folders of a commit. The hub advises fewer than 100,000 files.
    pub const MAX_ENTRIES: usize = 200_000;
    pub const MAX_LIST: usize = 64 << 20;
}

/// A relay, and its patches.
pub mod relay {
    use std::time::Duration;

    /// A site has a few for each layer that it is reading.
    pub const MAX_CONNECTIONS: usize = 8192;
    /// A patch would save a smaller layer little, and each request would have to name many more.
    pub const MIN_LAYER: u64 = 256 << 10;
    pub const MAX_LAYER: u64 = 4 << 30;
    /// The layers of a base. Docker allows an image 127.
    pub const MAX_BASES: usize = 128;
    pub const MAX_BASE_BYTES: u64 = MAX_LAYER;
    /// How long a site waits for a segment of a small layer. Some runtimes cancel a pull after a
    /// minute without progress.
    pub const MIN_PATCH_WAIT: Duration = Duration::from_secs(45);
    /// The same for gigabytes. containerd waits five minutes.
    pub const MAX_PATCH_WAIT: Duration = Duration::from_secs(180);
    /// How long a site retries a relay that fails while the registry answers. That outlasts a
    /// restart.
    pub const FAILING_FOR: Duration = Duration::from_secs(30);
    pub const MAX_PATCH: u64 = 512 << 20;
    /// Each patch is an open file.
    pub const MAX_PATCHES: usize = 256;
    pub const MAX_PATCH_BYTES: u64 = 1 << 30;
    /// Each takes a processor, and about 50 MiB of memory.
    pub const MAX_MAKERS: usize = 2;
}

/// Content that is shared from a container runtime's store.
pub mod runtime {
    /// The runtime's files may take at most 1/N of the process's file descriptors.
    pub const SHARE_OF_FILES: u64 = 4;
}
