//! The Docker volume plugin and the agent that installs it.
