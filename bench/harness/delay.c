// delay returns each packet to a TUN device after a fixed time, as netem would.
//
//     delay DEVICE NANOSECONDS
//
// It creates the device, prints an empty line, and runs until its input ends.
// It is in C because a runtime's scheduler would add its own delays.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum { PACKETS_MAX = 4096, SECOND_NS = 1000000000, STEP_NS = 1000 };

static struct packet { int64_t due_ns; ssize_t size; char *data; } queue[PACKETS_MAX];

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
}

static int create(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    strncpy(request.ifr_name, name, IFNAMSIZ - 1);
    int device = open("/dev/net/tun", O_RDWR);
    if (device < 0 || ioctl(device, TUNSETIFF, &request)) err(1, "/dev/net/tun");
    // As on loopback, the kernel neither computes checksums nor splits packets.
    if (ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)) err(1, "TUNSETOFFLOAD");
    return device;
}

static struct packet receive(int device, int64_t due_ns) {
    static char buffer[1 << 17];
    ssize_t size = read(device, buffer, sizeof buffer);
    char *data = size > 0 ? malloc(size) : NULL;
    if (!data) err(1, "read");
    return (struct packet){due_ns, size, memcpy(data, buffer, size)};
}

int main(int count, char **arguments) {
    if (count != 3) errx(2, "usage: delay DEVICE NANOSECONDS");
    int device = create(arguments[1]);
    int64_t delay_ns = atoll(arguments[2]);
    int64_t late_ns = 0;  // the running median of how late a timer wakes this process
    if (sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1}))
        warn("no real-time priority, so busy processors lengthen the delay");
    dprintf(STDOUT_FILENO, "\n");

    for (uint64_t sent = 0, received = 0;;) {
        struct packet *first = sent < received ? &queue[sent % PACKETS_MAX] : NULL;
        int64_t left_ns = first ? first->due_ns - now_ns() : 0;
        if (first && left_ns <= 0) {
            if (write(device, first->data, first->size) < 0) err(1, "write");
            free(first->data);
            sent++;
            continue;
        }
        short wanted = received - sent < PACKETS_MAX ? POLLIN : 0;
        struct pollfd ends[] = {{device, wanted, 0}, {STDIN_FILENO, 0, 0}};
        struct timespec left = {left_ns / SECOND_NS, left_ns % SECOND_NS};
        if (ppoll(ends, 2, first ? &left : NULL, NULL) < 0) err(1, "ppoll");
        if (ends[1].revents) return 0;
        if (ends[0].revents)
            queue[received++ % PACKETS_MAX] = receive(device, now_ns() + delay_ns - late_ns);
        else
            late_ns += now_ns() - first->due_ns > late_ns ? STEP_NS : -STEP_NS;
    }
}
