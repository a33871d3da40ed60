//! How a container reports to the operator: by its exit code and its termination message.

use pontoon_kube::launch::exit;

const MESSAGE_FILE: &str = "/dev/termination-log";
/// Maximum length of a termination message in bytes. A longer message is truncated at its end,
/// because the kubelet would otherwise drop the beginning, which is the most useful part.
const MESSAGE_LEN_MAX: usize = 4096;

/// A failure that the operator acts on.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the volume is corrupt: {0}")]
    VolumeCorrupt(String),
    #[error("the volume no longer holds this node's data: {0}")]
    VolumeEmpty(String),
    #[error("{0}")]
    RestoreFailed(String),
}

/// The exit code for `error`, if the operator distinguishes it from other errors.
pub fn exit_code(error: &anyhow::Error) -> Option<i32> {
    if pontoon_disk_key::is_key_error(error.as_ref()) {
        return Some(pontoon_disk_key::EXIT_CODE.into());
    }
    error.downcast_ref().map(|failure| match failure {
        Failure::VolumeCorrupt(_) => exit::VOLUME_CORRUPT,
        Failure::VolumeEmpty(_) => exit::VOLUME_EMPTY,
        Failure::RestoreFailed(_) => exit::RESTORE_FAILED,
    })
}

/// Writes the container's termination message to `/dev/termination-log`. Outside a pod that file
/// does not exist, and this fails without creating it.
pub fn report(message: &str) -> std::io::Result<()> {
    use std::io::Write as _;
    let message = &message[..message.floor_char_boundary(MESSAGE_LEN_MAX)];
    let mut options = std::fs::File::options();
    let mut file = options.write(true).truncate(true).open(MESSAGE_FILE)?;
    file.write_all(message.as_bytes())
}
