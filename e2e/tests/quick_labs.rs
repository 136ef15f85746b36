//! The labs of `make test`, which `e2e/quick.txt` lists. This program contains only their modules, because compiling
//! all labs takes minutes. The program `labs` contains the same modules and all others.
#![allow(dead_code, unused_imports, reason = "only other modules use some fixtures")]

mod allocation;
mod announcing;
mod conflicts;
mod fixtures;
mod forwarding;
mod partitions;
mod walkthrough;
