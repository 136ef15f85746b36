//! Decisions that the programs make and `kubectl purelb` explains. They use no clock, socket or API server, and compile
//! on every system.

pub mod allocation;
pub mod placement;
