//! Tests of key files, directories and ciphers.
