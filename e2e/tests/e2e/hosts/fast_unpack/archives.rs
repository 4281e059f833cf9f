//! Seeded random layers. Their names come from a small set, so that entries and layers often meet.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::Result;
use darner_e2e::data::image::GeneratedLayer;
use darner_e2e::data::noise::noise;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};

/// CAP_NET_RAW, as `ping` has it.
const CAPABILITY: &[u8] = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
/// Gives the user 7 all permissions.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x07\0\x07\0\0\0\x04\0\x05\0\xff\xff\xff\xff\x10\0\x07\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
const RECORDS: [(&str, &[u8]); 11] = [
    ("SCHILY.xattr.user.text", b"two\nlines"),
    ("SCHILY.xattr.user.text", b""),
    ("SCHILY.xattr.user.other", b"\0"),
    ("SCHILY.xattr.security.capability", CAPABILITY),
    ("SCHILY.xattr.trusted.overlay.opaque", b"y"),
    ("SCHILY.xattr.com.example.unknown", b"1"),
    ("mtime", b"1234567890.1234567891"),
    ("atime", b"1500000000.5"),
    ("mtime", b"-315619200.5"),
    ("uid", b"3000000000"),
    ("comment", b"ignored"),
];

pub(super) struct LayerDice {
    bytes: std::vec::IntoIter<u8>,
    /// Whether to add entries that builders do not write, and that containerd may refuse too.
    is_unusual: bool,
    is_base: bool,
    /// Set for erofs, whose layers mostly have an entry for each directory: those that have one so
    /// far.
    listed: Option<BTreeSet<String>>,
    /// Decides on links with `..` after another link.
    dots: std::vec::IntoIter<u8>,
}

impl LayerDice {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            bytes: noise(seed, 1 << 14).into_iter(),
            is_unusual: seed.is_multiple_of(2),
            is_base: true,
            listed: None,
            dots: noise(!seed, 16).into_iter(),
        }
    }

    pub(super) fn for_erofs(seed: u64) -> Self {
        Self {
            listed: Some(BTreeSet::new()),
            ..Self::new(seed)
        }
    }

    /// Whether to leave out, most of the time, what `mkfs.erofs` refuses or Darner leaves to it.
    fn spares_erofs(&mut self) -> bool {
        self.listed.is_some() && !(self.is_unusual && self.bytes.next() < Some(12))
    }

    fn list_parents(&mut self, builder: &mut Builder<Vec<u8>>, name: &str) -> Result<()> {
        for (end, _) in name.match_indices('/') {
            let parent = &name[..=end];
            if self.spares_erofs()
                && self
                    .listed
                    .as_mut()
                    .is_some_and(|it| it.insert(parent.to_owned()))
            {
                builder.append_pax_extensions([("path", parent.as_bytes())])?;
                append(builder, plain_header("parent"), EntryType::Directory, b"")?;
            }
        }
        Ok(())
    }

    pub(super) fn layer(&mut self) -> Result<GeneratedLayer> {
        let (mut builder, mut names) = (Builder::new(Vec::new()), Vec::new());
        if let name @ ("pax_global_header" | "/a/GlobalHead.1") =
            self.pick(&["", "", "pax_global_header", "/a/GlobalHead.1"])
        {
            let records: &[u8] = if self.spares_erofs() {
                b"13 comment=a\n"
            } else {
                b"11 uid=777\n"
            };
            append(
                &mut builder,
                plain_header(name),
                EntryType::XGlobalHeader,
                records,
            )?;
        }
        self.listed.iter_mut().for_each(BTreeSet::clear);
        // Names that begin with `l` lead through a link of this layer, or of one below.
        for name in ["l", "b/l"] {
            if let target @ [_, ..] = self
                .pick(&["", "", "", "a", "/b", "../a/b", "./new", "/b/l"])
                .as_bytes()
                && !self.spares_erofs()
            {
                let mut header = plain_header(name);
                header.set_link_name_literal(target)?;
                append(&mut builder, header, EntryType::Symlink, b"")?;
            }
        }
        if !self.spares_erofs() {
            self.add_dots_after_link(&mut builder)?;
        }
        for _ in 0..self.pick(&[1, 4, 10, 25]) {
            self.add_entry(&mut builder, &mut names)?;
        }
        self.is_base = false;
        let mut tar = builder.get_ref().clone();
        match self.pick(&[0, 512, 1024, 10240, usize::MAX]) {
            usize::MAX if self.spares_erofs() => {}
            usize::MAX => {
                // Some builders do not pad the last file.
                append(
                    &mut builder,
                    plain_header("last"),
                    EntryType::Regular,
                    b"short",
                )?;
                tar = builder.get_ref().clone();
                tar.truncate(tar.len() - 512 + b"short".len());
            }
            zeros => tar.resize(tar.len() + zeros, 0),
        }
        let (mut packed, compression) = (Vec::new(), self.pick(&["gzip", "gzip", "zstd", "none"]));
        // Several members or frames, as parallel compressors write them.
        for part in tar.chunks(100_000) {
            match compression {
                "gzip" => {
                    GzEncoder::new(&mut packed, flate2::Compression::fast()).write_all(part)?
                }
                "zstd" => zstd::stream::copy_encode(part, &mut packed, 1)?,
                _ => packed.extend(part),
            }
        }
        Ok(GeneratedLayer::compressed(&tar, packed))
    }

    /// `up` leads to `/deep/etc` for Linux, and to `/etc` if `..` only removes a name. Its use may
    /// be in this layer or a higher one.
    fn add_dots_after_link(&mut self, builder: &mut Builder<Vec<u8>>) -> Result<()> {
        let [has_links, used_by] = [(); 2].map(|()| self.dots.next().unwrap_or(0));
        if has_links < 100 {
            for (name, mode) in [("deep/bin/", 0o755), ("deep/etc/", 0o700), ("etc/", 0o1777)] {
                let mut header = plain_header(name);
                header.set_mode(mode);
                append(builder, header, EntryType::Directory, b"")?;
            }
            for (name, target) in [("bin", "deep/bin"), ("up", "bin/../etc")] {
                let mut header = plain_header(name);
                header.set_link_name_literal(target)?;
                append(builder, header, EntryType::Symlink, b"")?;
            }
        }
        match ["up/file", "up/.wh.file", "up/new/file"].get(usize::from(used_by / 16)) {
            Some(name) if !self.is_base => {
                append(builder, plain_header(name), EntryType::Regular, b"")
            }
            _ => Ok(()),
        }
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.bytes.next().unwrap_or(0)) % choices.len()].clone()
    }

    fn usually<'a>(&mut self, usual: &[&'a str], unusual: &[&'a str]) -> &'a str {
        let is_unusual = self.is_unusual && self.bytes.next() < Some(12);
        self.pick(if is_unusual { unusual } else { usual })
    }

    /// `names` has the earlier entries that a hard link can name.
    fn add_entry(&mut self, builder: &mut Builder<Vec<u8>>, names: &mut Vec<String>) -> Result<()> {
        use EntryType::{Block, Char, Directory, Fifo, Link, Regular, Symlink};
        let (long, mut name) = ("ü ".repeat(40), self.pick(&["", "", "./", "/"]).to_owned());
        for _ in 0..self.pick(&[0, 1, 1, 2, 3]) {
            name = name + self.usually(&["a", "a", "b", "l", &long], &["f", "..", ".", ""]) + "/";
        }
        self.list_parents(builder, &name)?;
        let is_in_root = name.len() <= 2 && name != "a/" && name != "b/";
        let kinds = [
            Link, Regular, Regular, Regular, Regular, Directory, Directory, Directory, Symlink,
            Char, Block, Fifo,
        ];
        let kind = self.pick(&kinds[usize::from(names.is_empty())..]);
        let whiteout = format!(".wh.{}", builder.get_ref().len());
        // Darner leaves most base layers with this whiteout to containerd, and then all layers
        // above.
        let opaque =
            if self.is_base && self.bytes.next() > Some(30) || is_in_root && self.spares_erofs() {
                "g"
            } else {
                ".wh..wh..opq"
            };
        name += match kind {
            Directory => self.usually(&["a/", "b", "."], &["f"]),
            Regular => self.usually(
                &["f", "g", "h", "i", &whiteout, opaque],
                &["a", ".wh.a", ".wh.f", ".wh."],
            ),
            Link => self.usually(&["link"], &["f", "a"]),
            _ => self.usually(&["f", "g", "j"], &["a"]),
        };
        let target = match kind {
            Link => self.pick(names),
            Symlink => self.pick(&["a", "/b", "../a", &long]).to_owned(),
            _ => String::new(),
        };
        if ![Directory, Link].contains(&kind) && !name.contains(".wh.") {
            names.push(name.clone());
        }
        let mut header = self.pick(&[Header::new_gnu(), Header::new_ustar()]);
        let mut records =
            Vec::from_iter((0..self.pick(&[0, 0, 1, 3])).map(|_| self.pick(&RECORDS)));
        records.retain(|(key, value)| {
            let is_refused =
                key.contains("trusted") || key.contains("example") || value.starts_with(b"-");
            !(is_refused && self.spares_erofs())
        });
        let acl = self.usually(
            &[""],
            &[
                "SCHILY.xattr.system.posix_acl_access",
                "SCHILY.xattr.system.posix_acl_default",
            ],
        );
        records.extend((kind == Directory && !acl.is_empty()).then_some((acl, ACL)));
        for (text, offset, key, long_kind) in [
            (&name, 0, "path", EntryType::GNULongName),
            (&target, 157, "linkpath", EntryType::GNULongLink),
        ] {
            if text.len() <= 100 {
                header.as_mut_bytes()[offset..][..text.len()].copy_from_slice(text.as_bytes());
            } else if header.as_gnu().is_some() {
                append(builder, Header::new_gnu(), long_kind, text.as_bytes())?;
            } else {
                records.push((key, text.as_bytes()));
            }
        }
        builder.append_pax_extensions(records)?;
        header.set_mode(self.pick(&[
            0o644, 0o644, 0o755, 0o755, 0o100600, 0o4755, 0o2775, 0o1777, 0,
        ]));
        header.set_uid(self.pick(&[0, 0, 1000, 1 << 30]));
        header.set_gid(self.pick(&[0, 0, 50]));
        header.set_mtime(self.pick(&[0, 1_000_000_000, 1_600_000_000]));
        if self.bytes.next() < Some(10) && !self.spares_erofs() {
            // A second before 1970.
            header.as_old_mut().mtime = [0xff; 12];
        }
        header.set_device_major(self.pick(&[0, 240, 4000]))?;
        header.set_device_minor(self.pick(&[0, 3, 70_000]))?;
        let size = if kind == Regular && !(name.contains(".wh.") && self.spares_erofs()) {
            self.pick(&[0, 1, 511, 512, 513, 5000, 5000, 270_000])
        } else {
            0
        };
        append(builder, header, kind, &noise(self.bytes.len() as u64, size))
    }
}

fn plain_header(name: &str) -> Header {
    let mut header = Header::new_ustar();
    header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn append(
    builder: &mut Builder<Vec<u8>>,
    mut header: Header,
    kind: EntryType,
    content: &[u8],
) -> Result<()> {
    header.set_entry_type(kind);
    header.set_size(content.len() as u64);
    header.set_cksum();
    Ok(builder.append(&header, content)?)
}
