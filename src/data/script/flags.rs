//! The flags that a script declares in its shebang line, or a function at registration.

/// The set of flags that a script or function has declared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScriptFlags(u8);

/// The names of the flags, in the order in which Redis lists them.
const NAMES: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];

impl ScriptFlags {
    /// Sets a flag by name. Returns false if the name is unknown.
    pub fn add(&mut self, name: &str) -> bool {
        let bit = NAMES.iter().position(|n| *n == name);
        if let Some(bit) = bit {
            self.0 |= 1 << bit;
        }
        bit.is_some()
    }

    /// The names of the flags that are set.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let set =
            move |(bit, name): (usize, &'static str)| (self.0 >> bit & 1 == 1).then_some(name);
        NAMES.into_iter().enumerate().filter_map(set)
    }

    fn has(self, bit: u8) -> bool {
        self.0 >> bit & 1 == 1
    }

    /// `no-writes`: the script may not call write commands.
    pub fn no_writes(self) -> bool {
        self.has(0)
    }

    /// Whether the script may start above maxmemory, which needs `allow-oom` or `no-writes`.
    pub fn runs_when_full(self) -> bool {
        self.has(0) || self.has(1)
    }

    /// `allow-oom`: the script may add data even above maxmemory.
    pub fn allow_oom(self) -> bool {
        self.has(1)
    }

    /// `allow-stale`: the script may run on a stale standby.
    pub fn allow_stale(self) -> bool {
        self.has(2)
    }

    /// `no-cluster`: the script must not run in cluster mode.
    pub fn no_cluster(self) -> bool {
        self.has(3)
    }

    /// `allow-cross-slot-keys`: the script may access keys in several hash slots.
    pub fn cross_slot(self) -> bool {
        self.has(4)
    }
}
