//! Defines the methods of a wrapper that only call the current type's method of the same name.

/// Each method is forwarded to the value that the wrapper's `current` method returns.
macro_rules! forward {
    (async $(fn $name:ident(&self $(, $arg:ident: $type:ty)* $(,)?) -> $result:ty;)*) => {$(
        pub async fn $name(&self $(, $arg: $type)*) -> $result {
            self.current().$name($($arg),*).await
        }
    )*};
    ($(fn $name:ident(&self $(, $arg:ident: $type:ty)* $(,)?) -> $result:ty;)*) => {$(
        pub fn $name(&self $(, $arg: $type)*) -> $result {
            self.current().$name($($arg),*)
        }
    )*};
}

pub(crate) use forward;
