"""Ports and settings for the nodes that a test starts. As a program: prints as many ports as it is asked for."""
import random, socket, sys

# Settings of nodes whose test is none of elections: who leads is to go on leading, however busy the machine is.
STEADY = ["election_timeout_min_ms=900", "election_timeout_max_ms=1000"]
# For tests without a failover: a lease that outlasts the stalls of a shared disk, which can last three seconds.
LONG_LEASE = ["election_timeout_min_ms=5000", "election_timeout_max_ms=5500"]

# With each a name that this process has for as long as it runs, so that no other test takes the port before it is used.
given = {}


def free_port():
    """A port that nobody has, by TCP or UDP, nor gets before it is used: outgoing connections, `pontoon dev` and the console take theirs from
    other ranges, and none is given twice. Browsers refuse none of these."""
    with open("/proc/sys/net/ipv4/ip_local_port_range") as f:
        low, high = map(int, f.read().split())
    free = [port for port in range(2050, 3650) if not low <= port <= high and port not in given]
    random.shuffle(free)
    for port in free:
        name = socket.socket(socket.AF_UNIX)
        try:
            name.bind(f"\0pontoon-test-port-{port}")
            for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
                with socket.socket(socket.AF_INET, kind) as s:
                    s.bind(("", port))
        except OSError:
            name.close()
            continue
        given[port] = name
        return port
    raise AssertionError("no port from 2050 to 3649 is free")


if __name__ == "__main__":
    print(*(free_port() for _ in range(int(sys.argv[1]))))
