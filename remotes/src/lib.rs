//! Mirror targets on SFTP, S3 and FTP servers.
