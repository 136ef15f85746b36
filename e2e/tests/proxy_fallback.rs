//! Where DSR can't deliver a connection, a default Service must do as well as its twin on plain layer 2.

mod outdated_view;
mod pod_nodes;
mod site;
