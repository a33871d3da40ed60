//! Safe access to the Lua stack during one call from Lua to Rust. The parent module explains why no
//! operation here throws a Lua error.
//!
//! Invariants:
//!
//! - `Lua::top` always equals `lua_gettop`, and every push is preceded by `reserve`.
//! - Stack slots up to `Lua::floor` are never popped or replaced. A [`Value`] refers only to such a
//!   slot: either an argument, or a value that a running closure borrows. The string or table that
//!   it refers to therefore cannot be garbage-collected.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::Arc;

use mlua_sys::{self as ffi, lua_State};

use super::{Native, Operation, Reference, Shared, run_native};
use crate::Host;
use crate::context::Context;
use crate::error::{self, Raised, Result};

/// The largest factor by which one operation can grow Lua's memory. The worst case is a table that
/// moves its 16-byte array slots into twice as many 40-byte hash nodes.
const GROWTH_MAX: usize = 8;
/// An upper bound of the bytes that a new table takes per slot.
const TABLE_SLOT_BYTES: usize = 80;

unsafe extern "C" {
    /// See `results.c`.
    fn pontoon_wanted_results(state: *mut lua_State) -> c_int;
}

/// The Lua stack of one call into Rust: the call's arguments, and the values pushed above them.
pub(crate) struct Lua {
    state: *mut lua_State,
    shared: *const Shared,
    is_native: bool,
    arguments: c_int,
    floor: Cell<c_int>,
    top: Cell<c_int>,
    capacity: Cell<c_int>,
    is_traversing: Cell<bool>,
}

/// A borrowed Lua value.
#[derive(Clone, Copy)]
pub(crate) enum Value<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table(Table<'a>),
    Function(Function<'a>),
    /// `cjson.null`, the only userdata that scripts see.
    Null,
    Thread,
}

#[derive(Clone, Copy)]
pub(crate) struct Table<'a>(&'a Lua, c_int);

#[derive(Clone, Copy)]
pub(crate) struct Function<'a>(&'a Lua, c_int);

/// One level of the call stack.
pub(crate) struct Frame {
    /// The Lua chunk name. `short_source` is the shortened form that error messages use.
    pub source: String,
    pub short_source: String,
    pub line: Option<u32>,
    /// The name by which the caller referred to the function.
    pub name: Option<String>,
    pub is_method: bool,
}

impl Lua {
    /// # Safety
    /// `state` is the running thread of a `State`, and has `LUA_MINSTACK` free slots. The result is
    /// used only until control returns to Lua. `is_native` means that `run_native` is running.
    #[inline]
    pub(super) unsafe fn new(state: *mut lua_State, is_native: bool) -> Lua {
        let mut shared = ptr::null_mut();
        // SAFETY: both calls only read the state.
        let top = unsafe {
            ffi::lua_getallocf(state, &raw mut shared);
            ffi::lua_gettop(state)
        };
        Lua {
            state,
            shared: shared.cast(),
            is_native,
            arguments: top,
            floor: Cell::new(top),
            top: Cell::new(top),
            capacity: Cell::new(top + ffi::LUA_MINSTACK),
            is_traversing: Cell::new(false),
        }
    }

    #[inline]
    pub(super) fn shared(&self) -> &Shared {
        // SAFETY: the state outlives this call.
        unsafe { &*self.shared }
    }

    #[inline]
    pub(crate) fn context(&self) -> &Context {
        &self.shared().context
    }

    /// Calls `f` with the host, if a script is running.
    pub(crate) fn with_host<T>(&self, f: impl FnOnce(&mut dyn Host) -> T) -> Option<T> {
        let mut host = self.shared().host.take()?;
        // SAFETY: `State::enter` still borrows the host, and this is the only copy of the pointer.
        let result = f(unsafe { host.as_mut() });
        self.shared().host.set(Some(host));
        Some(result)
    }

    /// Whether the script has called the running function as a statement, which has no use for
    /// its result.
    pub(crate) fn is_result_unused(&self) -> bool {
        // SAFETY: the function only reads the current call's record, which every thread has.
        unsafe { pontoon_wanted_results(self.state) == 0 }
    }

    /// The number of arguments.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.arguments as usize
    }

    /// Returns the argument at zero-based index `at`, or nil if there is none.
    #[inline]
    pub(crate) fn argument(&self, at: usize) -> Value<'_> {
        if at < self.count() {
            self.read(at as c_int + 1)
        } else {
            Value::Nil
        }
    }

    /// Returns the table that was bound to the running native function as its upvalue.
    ///
    /// # Panics
    /// Panics if the function has no such table.
    pub(crate) fn upvalue(&self) -> Table<'_> {
        assert!(self.is_native);
        match self.read(ffi::lua_upvalueindex(2)) {
            Value::Table(table) => table,
            _ => panic!("the function was created without a table"),
        }
    }

    /// Borrows the value in a stack slot. `slot` must stay at or below `self.floor`, so that it
    /// cannot be popped, for as long as the result is used.
    #[inline]
    fn read(&self, slot: c_int) -> Value<'_> {
        let state = self.state;
        // SAFETY: each accessor matches the slot's type, so none converts or allocates. Strings are
        // immutable and never move.
        unsafe {
            match ffi::lua_type(state, slot) {
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let bytes = ffi::lua_tolstring(state, slot, &raw mut len);
                    Value::String(std::slice::from_raw_parts(bytes.cast(), len))
                }
                ffi::LUA_TNUMBER => Value::Number(ffi::lua_tonumber(state, slot)),
                ffi::LUA_TTABLE => Value::Table(Table(self, slot)),
                ffi::LUA_TBOOLEAN => Value::Boolean(ffi::lua_toboolean(state, slot) != 0),
                ffi::LUA_TFUNCTION => Value::Function(Function(self, slot)),
                ffi::LUA_TLIGHTUSERDATA => Value::Null,
                ffi::LUA_TTHREAD => Value::Thread,
                _ => Value::Nil,
            }
        }
    }

    /// Returns the number of values that may be popped: those above the arguments and any borrowed
    /// values.
    #[inline]
    pub(crate) fn pushed(&self) -> usize {
        (self.top.get() - self.floor.get()) as usize
    }

    /// Returns the stack index of the `depth`th value from the top, where 1 is the top. Panics if
    /// that value is an argument or is borrowed.
    #[inline]
    fn slot(&self, depth: usize) -> c_int {
        assert!((1..=self.pushed()).contains(&depth));
        self.top.get() + 1 - depth as c_int
    }

    #[inline]
    fn truncate(&self, top: c_int) {
        assert!((self.floor.get()..=self.top.get()).contains(&top));
        // SAFETY: this only shrinks the stack, and keeps every borrowed slot.
        unsafe { ffi::lua_settop(self.state, top) };
        self.top.set(top);
    }

    /// Pops every value that is not borrowed.
    pub(crate) fn clear(&self) {
        self.truncate(self.floor.get());
    }

    /// Calls `f` with the top value, and then pops that value and whatever `f` has pushed. If `f`
    /// fails, nothing is popped, because the error value may be on top of the stack.
    #[inline]
    pub(crate) fn pop<T>(&self, f: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        let slot = self.slot(1);
        let result = self.lend(|| f(self.read(slot)))?;
        self.truncate(slot - 1);
        Ok(result)
    }

    /// Like [`Lua::pop`], but keeps what `f` has pushed.
    pub(crate) fn replace(&self, f: impl FnOnce(Value<'_>) -> Result<()>) -> Result<()> {
        let slot = self.slot(1);
        self.lend(|| f(self.read(slot)))?;
        // SAFETY: the slot and those above it are no longer borrowed.
        unsafe { ffi::lua_remove(self.state, slot) };
        self.top.set(self.top.get() - 1);
        Ok(())
    }

    #[inline]
    fn lend<T>(&self, f: impl FnOnce() -> T) -> T {
        let floor = self.floor.replace(self.top.get());
        let result = f();
        self.floor.set(floor);
        result
    }

    /// Moves the top value `count` positions down the stack.
    pub(crate) fn sink(&self, count: usize) {
        // SAFETY: none of these slots is borrowed.
        unsafe { ffi::lua_insert(self.state, self.slot(count + 1)) };
    }

    /// Makes room for `count` more values. Lua allows 8,000 in one call, arguments included.
    #[inline]
    pub(crate) fn reserve(&self, count: usize) -> Result<()> {
        if count > (self.capacity.get() - self.top.get()) as usize {
            // The stack grows outside a protected call, where the allocator ignores the memory
            // limit. Check the limit here, so that it is exceeded by at most one resize.
            if self.shared().used.get() > self.shared().limit.get() {
                return Err(error::out_of_memory());
            }
            let count = c_int::try_from(count).unwrap_or(c_int::MAX);
            // SAFETY: by rule 1, growing the stack does not throw.
            if unsafe { ffi::lua_checkstack(self.state, count) } == 0 {
                return Err(error::text(self, "stack overflow"));
            }
            self.capacity.set(self.top.get() + count);
        }
        Ok(())
    }

    /// Reserves a stack slot and calls `push`, which must push exactly one value and must not
    /// throw.
    #[inline]
    fn push_with(&self, push: impl FnOnce(*mut lua_State)) -> Result<()> {
        self.reserve(1)?;
        push(self.state);
        self.top.set(self.top.get() + 1);
        Ok(())
    }

    /// Whether an operation that stores `bytes` could reach the memory limit.
    #[inline]
    fn is_near_limit(&self, bytes: usize) -> bool {
        let shared = self.shared();
        shared.used.get().saturating_add(bytes) > shared.limit.get() / GROWTH_MAX
    }

    /// Like `push_with`, for a value that allocates about `bytes` bytes. Near the memory limit, the
    /// push runs in a protected call, because the allocation may fail.
    #[inline]
    fn push_new(&self, bytes: usize, push: impl Fn(*mut lua_State)) -> Result<()> {
        if self.is_near_limit(bytes) {
            self.protect(0, &push)
        } else {
            self.push_with(push)
        }
    }

    /// Runs `operation` in a protected call, with the top `count` values as its stack. Those values
    /// are then replaced by the value that it leaves on top.
    #[cold]
    fn protect(&self, count: usize, operation: Operation<'_>) -> Result<()> {
        self.push_registered(self.shared().operation.get())?;
        self.sink(count);
        let operation = (&raw const operation).cast_mut().cast();
        // SAFETY: the push allocates nothing, and the pointer is used before this function returns.
        self.push_with(|state| unsafe { ffi::lua_pushlightuserdata(state, operation) })?;
        self.pcall(count + 1, 0)
    }

    fn pcall(&self, count: usize, handler: c_int) -> Result<()> {
        let function = self.slot(count + 1);
        self.shared().protected.set(true);
        // SAFETY: the function and its arguments are not borrowed, and one value replaces them.
        let status = unsafe { ffi::lua_pcall(self.state, count as c_int, 1, handler) };
        self.shared().protected.set(false);
        self.top.set(function);
        match status {
            ffi::LUA_OK => Ok(()),
            _ => Err(Box::new(Raised::OnStack)),
        }
    }

    /// Replaces a function and the `count` arguments above it with its first result.
    pub(crate) fn call(&self, count: usize) -> Result<()> {
        assert!(!self.is_traversing.get());
        self.pcall(count, 0)
    }

    /// Like [`Lua::call`], with the value below the function as the error handler.
    pub(crate) fn call_with_handler(&self, count: usize) -> Result<()> {
        assert!(!self.is_traversing.get());
        self.pcall(count, self.slot(count + 2))
    }

    #[inline]
    pub(crate) fn push_nil(&self) -> Result<()> {
        // SAFETY: here and in the next five functions, the push allocates nothing.
        self.push_with(|state| unsafe { ffi::lua_pushnil(state) })
    }

    pub(crate) fn push_null(&self) -> Result<()> {
        self.push_with(|state| unsafe { ffi::lua_pushlightuserdata(state, ptr::null_mut()) })
    }

    #[inline]
    pub(crate) fn push_boolean(&self, value: bool) -> Result<()> {
        self.push_with(|state| unsafe { ffi::lua_pushboolean(state, value.into()) })
    }

    #[inline]
    pub(crate) fn push_number(&self, value: f64) -> Result<()> {
        self.push_with(|state| unsafe { ffi::lua_pushnumber(state, value) })
    }

    #[inline]
    fn push_slot(&self, slot: c_int) -> Result<()> {
        self.push_with(|state| unsafe { ffi::lua_pushvalue(state, slot) })
    }

    fn push_registered(&self, index: c_int) -> Result<()> {
        self.push_with(|state| unsafe { ffi::lua_rawgeti_(state, ffi::LUA_REGISTRYINDEX, index) })
    }

    pub(crate) fn push_argument(&self, at: usize) -> Result<()> {
        assert!(at < self.count());
        self.push_slot(at as c_int + 1)
    }

    pub(crate) fn push_reference(&self, reference: &Reference) -> Result<()> {
        if !Arc::ptr_eq(&reference.dropped, &self.shared().dropped) {
            return Err(error::text(self, "the script belongs to another VM"));
        }
        self.push_registered(reference.index)
    }

    #[inline]
    pub(crate) fn push_string(&self, bytes: &[u8]) -> Result<()> {
        // C requires a valid pointer even for an empty string, and an empty slice's may be
        // dangling.
        let start = bytes
            .first()
            .map_or(c"".as_ptr(), |_| bytes.as_ptr().cast());
        // SAFETY: Lua copies the bytes.
        self.push_new(bytes.len(), |state| unsafe {
            ffi::lua_pushlstring_(state, start, bytes.len());
        })
    }

    /// Pushes an empty table with capacity for `items` array elements and `fields` other keys.
    #[inline]
    pub(crate) fn push_table(&self, items: usize, fields: usize) -> Result<()> {
        // Sizes are only hints, and Lua would throw on a huge one.
        let [items, fields] = [items, fields].map(|count| count.min(1 << 24));
        // SAFETY: `lua_createtable` can fail only for lack of memory.
        self.push_new((items + fields) * TABLE_SLOT_BYTES, |state| unsafe {
            ffi::lua_createtable(state, items as c_int, fields as c_int);
        })
    }

    /// Pops the top value, and pushes `f` as a Lua function with that value as its
    /// [`Lua::upvalue`].
    pub(crate) fn push_native(&self, f: Native) -> Result<()> {
        // SAFETY: the operation's stack holds one value, and has room for a second.
        self.protect(1, &|state| unsafe {
            ffi::lua_pushlightuserdata(state, f as *mut c_void);
            ffi::lua_insert(state, 1);
            ffi::lua_pushcclosure(state, run_native, 2);
        })
    }

    /// Compiles source code and pushes it as a function. Lua does not verify bytecode, so that is
    /// refused.
    pub(crate) fn push_chunk(&self, code: &[u8], name: &CStr) -> Result<()> {
        if code.first() == ffi::LUA_SIGNATURE.first() {
            return Err(error::text(self, "attempt to load a binary chunk"));
        }
        // SAFETY: loading pushes the function or a message.
        self.protect(0, &|state| unsafe {
            if ffi::luaL_loadbuffer(state, code.as_ptr().cast(), code.len(), name.as_ptr()) != 0 {
                ffi::lua_error(state);
            }
        })
    }

    /// Discards the pushed values and pushes the error "not enough memory". This `Lua` must not be
    /// used afterwards.
    pub(super) fn replace_with_memory_error(&self) {
        // SAFETY: no slot is borrowed any more, and Lua keeps this string interned.
        unsafe {
            ffi::lua_settop(self.state, self.arguments);
            ffi::lua_pushliteral(self.state, c"not enough memory");
        }
    }

    /// Pops a value, stores it in the Lua registry, and returns a reference that keeps it alive.
    pub(crate) fn pop_reference(&self) -> Result<Reference> {
        let slot = self.slot(1);
        self.reserve(1)?;
        // SAFETY: `luaL_ref` pops one value and briefly uses another slot. The registry is never
        // traversed.
        let index = unsafe { ffi::luaL_ref(self.state, ffi::LUA_REGISTRYINDEX) };
        self.top.set(slot - 1);
        let dropped = self.shared().dropped.clone();
        Ok(Reference { index, dropped })
    }

    /// Converts a string to a number by Lua's rules.
    pub(crate) fn parse_number(&self, text: &[u8]) -> Result<Option<f64>> {
        self.push_string(text)?;
        let state = self.state;
        // SAFETY: both calls only read the top value.
        self.pop(|_| unsafe {
            Ok((ffi::lua_isnumber(state, -1) != 0).then(|| ffi::lua_tonumber(state, -1)))
        })
    }

    #[inline]
    fn table_at(&self, depth: usize) -> Table<'_> {
        match self.read(self.slot(depth)) {
            Value::Table(table) => table,
            _ => panic!("there is no table to store into"),
        }
    }

    /// Pops a value, and stores it at `index` of the table below it.
    #[inline]
    pub(crate) fn set_index(&self, index: usize) -> Result<()> {
        self.table_at(2).set_index(index as i64)
    }

    /// Pops a key and the value above it, and stores them in the table below.
    #[inline]
    pub(crate) fn set(&self) -> Result<()> {
        self.table_at(3).set()
    }

    /// Describes one level of the call stack. Level 0 is the running function, and level 1 its
    /// caller.
    pub(crate) fn frame(&self, level: u16) -> Option<Frame> {
        // SAFETY: zero is valid for every field. These options push nothing, and set each string to
        // null or to text that ends with a zero byte.
        unsafe {
            let mut info: ffi::lua_Debug = std::mem::zeroed();
            if ffi::lua_getstack(self.state, level.into(), &raw mut info) == 0 {
                return None;
            }
            ffi::lua_getinfo(self.state, c"Snl".as_ptr(), &raw mut info);

            let text = |text: *const c_char| {
                (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy().into_owned())
            };
            Some(Frame {
                source: text(info.source)?,
                short_source: text(info.short_src.as_ptr())?,
                line: info.currentline.try_into().ok(),
                name: text(info.name),
                is_method: text(info.namewhat).is_some_and(|kind| kind == "method"),
            })
        }
    }
}

/// These methods ignore metatables, except `get_with_metatable`.
impl Table<'_> {
    pub(crate) fn push(self) -> Result<()> {
        self.0.push_slot(self.1)
    }

    #[inline]
    pub(crate) fn len(self) -> usize {
        // SAFETY: the slot holds a table.
        unsafe { ffi::lua_objlen(self.0.state, self.1) }
    }

    /// Replaces the key on top of the stack with its value.
    #[inline]
    pub(crate) fn get(self) {
        assert!(self.0.pushed() > 0);
        // SAFETY: the slot holds a table, and the key is not borrowed.
        unsafe { ffi::lua_rawget_(self.0.state, self.1) };
    }

    pub(crate) fn get_with_metatable(self) -> Result<()> {
        assert!(!self.0.is_traversing.get());
        self.push()?;
        self.0.sink(1);
        // SAFETY: the operation's stack holds the table and the key.
        (self.0).protect(2, &|state| unsafe { ffi::lua_gettable_(state, 1) })
    }

    /// Pushes the value at `index`.
    #[inline]
    pub(crate) fn push_index(self, index: i64) -> Result<()> {
        let Table(lua, slot) = self;
        match c_int::try_from(index) {
            // SAFETY: the slot holds a table.
            Ok(index @ 0..) => {
                lua.push_with(|state| unsafe { ffi::lua_rawgeti_(state, slot, index) })
            }
            _ => lua.push_number(index as f64).map(|()| self.get()),
        }
    }

    /// Calls `f` with the table's value at `index`, and then restores the stack as [`Lua::pop`]
    /// does.
    #[inline]
    pub(crate) fn index<T>(self, index: i64, f: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        self.push_index(index)?;
        self.0.pop(f)
    }

    /// Calls `f` with the value of the field `name`, and then restores the stack as [`Lua::pop`]
    /// does.
    pub(crate) fn field<T>(self, name: &str, f: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        self.0.push_string(name.as_bytes())?;
        self.get();
        self.0.pop(f)
    }

    /// Pops a value and stores it at `index`.
    #[inline]
    pub(crate) fn set_index(self, index: i64) -> Result<()> {
        let Table(lua, slot) = self;
        match c_int::try_from(index) {
            Ok(index @ 0..) if !lua.is_near_limit(0) => {
                assert!(!lua.is_traversing.get());
                lua.top.set(lua.slot(1) - 1);
                // SAFETY: the slot holds a table, and the value is not borrowed.
                unsafe { ffi::lua_rawseti_(lua.state, slot, index) };
                Ok(())
            }
            _ => {
                lua.push_number(index as f64)?;
                lua.sink(1);
                self.set()
            }
        }
    }

    /// Pops a key and the value above it, and stores the pair in this table.
    fn set(self) -> Result<()> {
        let Table(lua, slot) = self;
        assert!(!lua.is_traversing.get());
        let key = lua.slot(2);
        let is_valid = match lua.read(key) {
            Value::Nil => false,
            Value::Number(n) => !n.is_nan(),
            _ => true,
        };

        if is_valid && !lua.is_near_limit(0) {
            // SAFETY: the slot holds a table, and the key is valid.
            unsafe { ffi::lua_rawset(lua.state, slot) };
            lua.top.set(key - 1);
        } else {
            self.push()?;
            lua.sink(2);
            // SAFETY: the operation's stack holds the table, the key and the value.
            lua.protect(3, &|state| unsafe { ffi::lua_rawset(state, 1) })?;
            lua.truncate(key - 1);
        }
        Ok(())
    }

    /// Calls `f` with each key and value until `f` returns false. Returns whether the traversal
    /// finished.
    ///
    /// # Panics
    /// Panics if `f` calls a Lua function or modifies a table.
    #[inline]
    pub(crate) fn all(
        self,
        mut f: impl FnMut(Value<'_>, Value<'_>) -> Result<bool>,
    ) -> Result<bool> {
        let Table(lua, slot) = self;
        lua.reserve(2)?;
        lua.push_nil()?;
        let key = lua.top.get();

        // SAFETY: the top value is nil or the previous key, which the table still has by rule 3.
        while unsafe { ffi::lua_next(lua.state, slot) } != 0 {
            lua.top.set(key + 1);
            let was_traversing = lua.is_traversing.replace(true);
            let should_continue = lua.lend(|| f(lua.read(key), lua.read(key + 1)));
            lua.is_traversing.set(was_traversing);
            if !should_continue? {
                lua.truncate(key - 1);
                return Ok(false);
            }
            lua.truncate(key);
        }

        lua.top.set(key - 1);
        Ok(true)
    }
}

impl Function<'_> {
    pub(crate) fn push(self) -> Result<()> {
        self.0.push_slot(self.1)
    }

    /// Whether the function is written in C or Rust.
    pub(crate) fn is_native(self) -> bool {
        // SAFETY: the call only reads the slot.
        unsafe { ffi::lua_iscfunction(self.0.state, self.1) != 0 }
    }
}
