//! Tests of the client on a seeded network, with scripted outages and forged messages.

mod barriers;
mod content;
mod deadlines;
mod denied;
mod diagnosis;
mod exclusive;
mod handles;
mod handover;
mod inline;
mod interrupts;
mod locks;
mod lost_leases;
mod lost_locks;
mod names;
mod open_prediction;
mod outages;
mod own_writes;
mod pages;
mod reclaim;
mod region_map;
mod script;
mod slow_links;
mod times;
mod troubles;
mod truncation;
mod turns;
