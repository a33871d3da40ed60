// Preloaded into Pontoon so that a test can kill it between any two steps; see stepping.py.
//
// A thread waits for the test after it has synced, renamed or deleted a file, and before it opens a
// connection. STEPPED_COMMANDS lists the subcommands that do so, which leaves the nodes at full
// speed. Once the test has closed the socket STEPPED_SOCKET, nothing waits.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#define NEXT(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static struct sockaddr_un test_address = {.sun_family = AF_UNIX};
// Zero in a process that is not stepped.
static socklen_t test_address_size;

__attribute__((constructor)) static void find_test(int argc, char **argv) {
    const char *commands = getenv("STEPPED_COMMANDS");
    const char *name = getenv("STEPPED_SOCKET");
    if (argc < 2 || !commands || !name || !strstr(commands, argv[1])) {
        return;
    }

    // The name is in the abstract namespace, so it follows a zero byte.
    strncpy(test_address.sun_path + 1, name, sizeof test_address.sun_path - 2);
    test_address_size = offsetof(struct sockaddr_un, sun_path) + 1 + strlen(name);
}

// Returns `result` and preserves errno, once the test has closed the connection.
static int wait_for_test(int result) {
    if (!test_address_size) {
        return result;
    }

    int saved_errno = errno;
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (syscall(SYS_connect, fd, &test_address, test_address_size) == 0) {
        char byte;
        while (read(fd, &byte, 1) < 0 && errno == EINTR) {
        }
    }
    close(fd);

    errno = saved_errno;
    return result;
}

int fsync(int fd) { return wait_for_test(NEXT(fsync)(fd)); }

int fdatasync(int fd) { return wait_for_test(NEXT(fdatasync)(fd)); }

int rename(const char *from, const char *to) { return wait_for_test(NEXT(rename)(from, to)); }

int unlink(const char *path) { return wait_for_test(NEXT(unlink)(path)); }

int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t size) {
    wait_for_test(0);
    return NEXT(connect)(fd, address, size);
}
