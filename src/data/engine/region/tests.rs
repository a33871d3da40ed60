//! Pairs two engines, and passes the log of one to the other.
