//! Mirror targets on SFTP, S3 and FTP servers (docs/reference/mirrors.md#targets).

mod ftp;
pub mod http;
mod s3;
mod sftp;
mod support;
mod target;
#[cfg(test)]
mod tests;

pub use target::{Settings, Target};
