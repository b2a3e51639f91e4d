//! The parsers for the values of flags.

pub use polyfs_command_line::values::{
    Headroom, WAYPOINT_PORT, advertised, capacity, duration, duration_or_never, headroom,
    http_listen, listen_address, listen_socket_address, log_filter, node, node_address,
    node_listen, peer_address, waypoint_address, waypoint_listen, with_port, zone,
};
