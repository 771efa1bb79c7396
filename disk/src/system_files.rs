//! Recognizes the files that an operating system or a file server adds to our directories.
//!
//! They appear when a user looks at a directory, copies it, or makes it the root of a volume. They
//! hold none of our data, so no listing shows them: they must not make an empty directory look
//! used, and `._NAME` must not pass for a damaged `NAME`.

/// macOS keeps the attributes of `NAME` in `._NAME` on exFAT, on network shares and in archives.
/// Linux desktops have one `.Trash-UID` for each user.
const PREFIXES: [&str; 3] = ["._", ".com.apple.timemachine.", ".Trash-"];

const NAMES: [&str; 16] = [
    // macOS, and the servers of its shares
    ".apdisk",
    ".AppleDouble",
    ".DocumentRevisions-V100",
    ".DS_Store",
    ".fseventsd",
    ".Spotlight-V100",
    ".TemporaryItems",
    ".Trashes",
    ".VolumeIcon.icns",
    // Windows
    "$RECYCLE.BIN",
    "desktop.ini",
    "ehthumbs.db",
    "System Volume Information",
    "Thumbs.db",
    // Linux
    ".directory",
    "lost+found",
];

/// Returns whether the system has added the file or directory of this name.
pub fn is_system_file(name: &str) -> bool {
    // The versions of Windows differ in the case that they use.
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || NAMES.iter().any(|known| known.eq_ignore_ascii_case(name))
}
