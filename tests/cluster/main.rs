//! Real nodes in one process, over loopback TLS: threads, files and sockets as
//! in production; only the processes are missing.

mod cluster;
mod ports;

mod addresses;
mod crashes;
mod founding;
mod repairs;

mod identity;
mod images;
mod lifecycle;

mod membership;

mod reads_and_writes;

mod room;
mod short_disk_races;

mod snapshots;

mod survivors;

mod transport;
