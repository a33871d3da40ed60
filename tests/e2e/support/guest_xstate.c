// Preloaded into User-mode Linux so that it runs on CPUs with a large XSAVE area, such as with AMX.
//
// UML 6.1 saves and restores a process's floating-point registers with ptrace, in a buffer of a
// fixed size that ends after the AVX-512 and PKRU state. The host truncates a read to that size,
// but fails a write with EFAULT unless it covers the whole area. This library pads such writes with
// zeros. No state is lost: a process needs the host's permission to use AMX, and the guest's
// processes cannot request it. Where the buffer is large enough, writes are passed on unchanged.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <stdarg.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/types.h>
#include <sys/uio.h>

static long (*libc_ptrace)(enum __ptrace_request, ...);

// Static, because UML's kernel stacks are small. Only one of its threads calls ptrace.
static char padded[64 << 10];
static size_t host_size;

__attribute__((constructor)) static void find_libc_ptrace(void) {
    libc_ptrace = dlsym(RTLD_NEXT, "ptrace");
}

static long set_xstate(pid_t pid, struct iovec *state) {
    void *regset = (void *)NT_X86_XSTATE;

    // A read into a larger buffer reports the size of the host's area.
    if (host_size == 0) {
        struct iovec probe = {padded, sizeof padded};
        if (libc_ptrace(PTRACE_GETREGSET, pid, regset, &probe) < 0)
            return -1;
        host_size = probe.iov_len;
    }
    if (state->iov_len >= host_size)
        return libc_ptrace(PTRACE_SETREGSET, pid, regset, state);

    memcpy(padded, state->iov_base, state->iov_len);
    memset(padded + state->iov_len, 0, host_size - state->iov_len);
    struct iovec whole = {padded, host_size};
    return libc_ptrace(PTRACE_SETREGSET, pid, regset, &whole);
}

long ptrace(enum __ptrace_request request, ...) {
    va_list arguments;
    va_start(arguments, request);
    pid_t pid = va_arg(arguments, pid_t);
    void *address = va_arg(arguments, void *);
    void *data = va_arg(arguments, void *);
    va_end(arguments);

    if (request == PTRACE_SETREGSET && address == (void *)NT_X86_XSTATE)
        return set_xstate(pid, data);
    return libc_ptrace(request, pid, address, data);
}
