//! The labs of `make test`, which `e2e/quick.txt` lists. This program contains only their modules, because compiling
//! all labs takes minutes. The program `labs` contains the same modules and all others.
//!
//! It is a `[[bin]]` with unit tests, because Cargo would build all benchmarks and tools of the package for a `[[test]]`.
#![allow(dead_code, unused_imports, reason = "only other modules use some fixtures")]

#[cfg(test)]
mod allocation;
#[cfg(test)]
mod announcing;
#[cfg(test)]
mod conflicts;
#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod forwarding;
#[cfg(test)]
mod partitions;
#[cfg(test)]
mod walkthrough;

fn main() {}
