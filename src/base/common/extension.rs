//! Lets other crates call a new method of a type that a past release exported.
//!
//! A `pub` method would become part of the released Rust API. So the method is `pub(crate)`, and
//! its crate's `ext.rs` lists it in a trait that `pontoon::` does not export.

/// Declares a trait whose methods call the type's `pub(crate)` methods of the same names.
#[macro_export]
macro_rules! extension_trait {
    (
        pub trait $name:ident for $type:ty $(where $param:ident: $bound:path)? {
            $(fn $method:ident($($arg:ident: $arg_type:ty),* $(,)?) $(-> $output:ty)?;)*
        }
    ) => {
        #[doc = concat!("Internal methods of `", stringify!($type), "`, which documents them.")]
        pub trait $name: Sized {
            $(fn $method($($arg: $arg_type),*) $(-> $output)?;)*
        }

        impl$(<$param: $bound>)? $name for $type {
            $(
                #[inline]
                fn $method($($arg: $arg_type),*) $(-> $output)? {
                    <$type>::$method($($arg),*)
                }
            )*
        }
    };
}
