//! The Identity, Controller and Node services of the Container Storage Interface (CSI) 1.x.
//!
//! They know no orchestrator. The [`Controller`] runs `polyfs volume` commands. The Node service gets its mounts from the
//! host's supervisor and binds them, so this process is not on the data path.

mod bind;
mod capability;
mod controller;
pub mod grpc;
mod in_flight;
pub mod messages;
mod node;
mod parameters;
mod services;
mod snapshots;
mod status;
mod workloads;

pub use controller::Controller;
pub use services::{NAME, Services};
pub use status::{Code, Status};
pub use workloads::{Verdict, Workloads};
