//! Company networks: what stands between a node and its registry, for containerd and for Darner.
//!
//! An [`Environment`] has one value on each axis. [`pairs`] chooses the environments to test, and
//! [`site`] builds one, with the servers of [`registry`].
//!
//! `./test all e2e:environments` compares containerd's pulls with and without Darner for all pairs
//! of values. `DARNER_TEST_ROWS=3,17` repeats single rows, and `DARNER_PROGRAM` names another
//! build.

pub mod pairs;
pub mod registry;
pub mod site;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Environment {
    /// The sides that use the company's proxy, which always reaches the registry.
    pub proxy: Sides,
    /// The sides that have the registry's authority in their trust store.
    pub authority: Sides,
    pub firewall: Firewall,
    /// Whether the nodes can resolve the registry's name.
    pub resolves: bool,
    pub registry: RegistryKind,
    pub login: LoginKind,
    pub is_private: bool,
    pub has_seeds: bool,
    pub files: NodeFiles,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sides {
    Both,
    Runtime,
    Darner,
    Neither,
}

/// What happens to a connection from a node to the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    Open,
    Drops,
    Refuses,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryKind {
    BuiltIn,
    /// Built in, and one anonymous answer stands for all clients.
    DockerHub,
    /// With an `[[upstream]]`, at a private address.
    Named,
    Unnamed,
    /// Unnamed and at a private address, so seeds do not contact it.
    Internal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginKind {
    Open,
    /// Private repositories need a password with each request.
    Passwords,
    /// Every request needs a token.
    Tokens,
    /// The same with the token service at another port, as GitLab has it.
    TokensElsewhere,
}

/// What a node has in `certs.d` before Darner comes. Each kind of file names the authority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeFiles {
    Nothing,
    /// `_default/ca.crt`
    DefaultAuthority,
    /// A `hosts.toml` for the registry.
    HostsFile,
    /// A `hosts.toml` that sends all pulls to the company's cache, which is within every node's
    /// reach.
    Cache,
}

/// Why one side cannot connect to the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    Name,
    Dropped,
    Refused,
    Certificate,
}

impl Sides {
    fn include(self, side: Self) -> bool {
        self == Self::Both || self == side
    }
}

impl RegistryKind {
    /// As in the names of images.
    pub fn name(self) -> &'static str {
        match self {
            Self::BuiltIn => "ghcr.io",
            Self::DockerHub => "docker.io",
            Self::Named | Self::Internal => "registry.corp.example",
            Self::Unnamed => "registry.vendor.example",
        }
    }

    fn host(self) -> &'static str {
        match self {
            Self::DockerHub => "registry-1.docker.io",
            other => other.name(),
        }
    }

    fn address(self) -> &'static str {
        match self {
            Self::Named | Self::Internal => "10.9.0.1",
            Self::BuiltIn | Self::DockerHub | Self::Unnamed => "203.0.113.1",
        }
    }
}

impl Environment {
    /// The default install in an open network.
    pub const PLAIN: Self = Self {
        proxy: Sides::Neither,
        authority: Sides::Both,
        firewall: Firewall::Open,
        resolves: true,
        registry: RegistryKind::BuiltIn,
        login: LoginKind::Tokens,
        is_private: false,
        has_seeds: true,
        files: NodeFiles::Nothing,
    };

    /// The first obstacle that containerd or a mirror meets.
    pub fn obstacle(&self, side: Sides) -> Option<Obstacle> {
        let on_the_way = match self.firewall {
            _ if self.proxy.include(side) || self.files == NodeFiles::Cache => None,
            _ if !self.resolves => Some(Obstacle::Name),
            Firewall::Open => None,
            Firewall::Drops => Some(Obstacle::Dropped),
            Firewall::Refuses => Some(Obstacle::Refused),
        };
        let is_trusted = self.authority.include(side) || self.files != NodeFiles::Nothing;
        on_the_way.or((!is_trusted).then_some(Obstacle::Certificate))
    }

    /// Whether seeds distrust a registry that mirrors may trust by their node's files, which seeds
    /// do not read.
    pub fn has_seeds_without_authority(&self) -> bool {
        self.has_seeds && !self.authority.include(Sides::Darner)
    }

    /// The sides that meet no obstacle.
    pub fn reach(&self) -> Sides {
        match [Sides::Runtime, Sides::Darner].map(|side| self.obstacle(side)) {
            [None, None] => Sides::Both,
            [None, Some(_)] => Sides::Runtime,
            [Some(_), None] => Sides::Darner,
            [Some(_), Some(_)] => Sides::Neither,
        }
    }
}
