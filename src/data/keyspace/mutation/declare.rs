//! The macro that turns the list of mutations into their enum, their numbers and their encoding.

/// Declares `Mutation`, and `Kind`, which has the same variants without their fields. The type of
/// each field must implement `codec::Field`.
macro_rules! mutations {
    (
        with_key {$(
            $(#[$keyed_doc:meta])*
            $Keyed:ident { db, key $(, $keyed_field:ident: $KeyedField:ty)* }
                = $keyed_number:literal since $keyed_version:expr;
        )*}
        without_key {$(
            $(#[$doc:meta])*
            $Other:ident { $($field:ident: $Field:ty),* } = $number:literal since $version:expr;
        )*}
    ) => {
        /// One change. `db` is a database number; an `expire_at` of 0 means that the key never
        /// expires, any other value is an internal time in milliseconds; see `clock_offset.rs`.
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub enum Mutation<'a> {
            $($(#[$keyed_doc])* $Keyed { db: u32, key: &'a [u8] $(, $keyed_field: $KeyedField)* },)*
            $($(#[$doc])* $Other { $($field: $Field),* },)*
        }

        /// The first byte of an encoded mutation.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Kind {
            $($Keyed = $keyed_number,)*
            $($Other = $number,)*
        }

        impl Kind {
            #[inline]
            fn from_number(number: u8) -> Option<Kind> {
                match number {
                    $($keyed_number => Some(Kind::$Keyed),)*
                    $($number => Some(Kind::$Other),)*
                    _ => None,
                }
            }

            /// The cluster version that introduced this kind.
            #[inline]
            fn since(self) -> u32 {
                match self {
                    $(Kind::$Keyed => $keyed_version,)*
                    $(Kind::$Other => $version,)*
                }
            }

            #[inline]
            fn has_key(self) -> bool {
                matches!(self, $(Kind::$Keyed)|*)
            }
        }

        impl<'a> Mutation<'a> {
            /// The database and key that the mutation applies to. `None` if it changes whole
            /// databases or a system table.
            #[inline]
            pub fn key(&self) -> Option<(u32, &'a [u8])> {
                match *self {
                    $(Mutation::$Keyed { db, key, .. })|* => Some((db, key)),
                    $(Mutation::$Other { .. })|* => None,
                }
            }

            #[inline]
            pub(crate) fn kind(&self) -> Kind {
                match self {
                    $(Mutation::$Keyed { .. } => Kind::$Keyed,)*
                    $(Mutation::$Other { .. } => Kind::$Other,)*
                }
            }

            /// Appends the fields that follow the database and the key.
            #[inline]
            fn put_fields(&self, out: &mut Vec<u8>) {
                match *self {
                    $(Mutation::$Keyed { $($keyed_field,)* .. } => {
                        $(codec::Field::put($keyed_field, out);)*
                    })*
                    $(Mutation::$Other { $($field),* } => {
                        $(codec::Field::put($field, out);)*
                    })*
                }
            }

            /// Reads what `put_fields` wrote. A kind without a key ignores the second argument.
            #[inline]
            fn get_fields(
                kind: Kind,
                (db, key): (u32, &'a [u8]),
                rest: &mut &'a [u8],
            ) -> Result<Self, codec::Error> {
                Ok(match kind {
                    $(Kind::$Keyed => Mutation::$Keyed {
                        db,
                        key,
                        $($keyed_field: codec::Field::get(rest)?,)*
                    },)*
                    $(Kind::$Other => Mutation::$Other { $($field: codec::Field::get(rest)?),* },)*
                })
            }
        }
    };
}

pub(super) use mutations;
