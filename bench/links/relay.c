// Relays IPv4 packets between network namespaces, with delay, jitter, a rate limit and loss.
//
//     relay TABLE DEVICE HOSTS
//
// Host 0 is the namespace of the caller, and each other host gets a new one. Every host has a TUN
// device, and the last byte of its address is its number plus 1. The program prints the path of
// each namespace. It exits when its standard input closes, which removes the devices.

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
#include <sys/mman.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

enum { HOSTS_MAX = 16, MTU = 1500, IP_HEADER_BYTES = 20, READS_MAX = 64, QUEUED_MAX = 50000 };
static const int64_t SECOND_NS = 1000000000;
// Like a router, a link with a rate limit drops the packets that would wait longer than this.
static const int64_t BUFFER_NS = 100000000;

// One direction between two hosts. network.py shares these fields through the file TABLE.
struct link {
    int64_t delay_ns, jitter_ns, bits_per_s, loss_ppm, is_cut;
    int64_t carried_bytes, carried_packets, dropped_packets;
};

struct packet {
    struct packet *next;
    int64_t due_ns;
    ssize_t size;
    unsigned char data[];
};

// Only the first packet of a queue is ever delivered, so jitter does not reorder packets.
struct queue {
    struct packet *first, *last;
    int length;
    int64_t busy_until_ns;
};

static int hosts;
static volatile struct link *links;
static struct queue queues[HOSTS_MAX * HOSTS_MAX];
static struct pollfd inputs[HOSTS_MAX + 1];

static int64_t read_clock_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static void create_host(int host, const char *name) {
    if (host > 0 && unshare(CLONE_NEWNET) < 0) err(1, "cannot create a network namespace");
    int namespace = open("/proc/self/ns/net", O_RDONLY);
    if (namespace < 0) err(1, "cannot open the network namespace");
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    strncpy(request.ifr_name, name, IFNAMSIZ - 1);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) < 0) err(1, "cannot create a TUN device");
    inputs[host] = (struct pollfd){.fd = device, .events = POLLIN};
    printf("/proc/%d/fd/%d\n", getpid(), namespace);
}

static void enqueue(int index, const unsigned char *data, ssize_t size) {
    struct link link = links[index];
    struct queue *queue = &queues[index];
    int64_t now_ns = read_clock_ns();
    if (queue->busy_until_ns < now_ns) queue->busy_until_ns = now_ns;
    int is_full = queue->length == QUEUED_MAX || queue->busy_until_ns > now_ns + BUFFER_NS;
    if (link.is_cut || is_full || drand48() * 1e6 < link.loss_ppm) {
        links[index].dropped_packets++;
        return;
    }
    if (link.bits_per_s) queue->busy_until_ns += size * 8 * SECOND_NS / link.bits_per_s;

    struct packet *packet = malloc(sizeof *packet + size);
    if (!packet) err(1, "cannot queue a packet");
    int64_t jitter_ns = (2 * drand48() - 1) * link.jitter_ns;
    packet->next = NULL;
    packet->due_ns = queue->busy_until_ns + link.delay_ns + jitter_ns;
    packet->size = size;
    memcpy(packet->data, data, size);
    if (queue->first) {
        queue->last->next = packet;
    } else {
        queue->first = packet;
    }
    queue->last = packet;
    queue->length++;
}

static void receive(int source) {
    unsigned char data[MTU];
    for (int count = 0; count < READS_MAX; count++) {
        ssize_t size = read(inputs[source].fd, data, sizeof data);
        if (size < 0) return;
        if (size < IP_HEADER_BYTES || data[0] >> 4 != 4) continue;
        int target = data[IP_HEADER_BYTES - 1] - 1;
        if (target >= 0 && target < hosts) enqueue(source * hosts + target, data, size);
    }
}

static void deliver(int index, int64_t now_ns) {
    struct queue *queue = &queues[index];
    while (queue->first && queue->first->due_ns <= now_ns) {
        struct packet *packet = queue->first;
        if (links[index].is_cut || write(inputs[index % hosts].fd, packet->data, packet->size) < 0) {
            links[index].dropped_packets++;
        } else {
            links[index].carried_bytes += packet->size;
            links[index].carried_packets++;
        }
        queue->first = packet->next;
        queue->length--;
        free(packet);
    }
}

static void wait_for_work(void) {
    int64_t now_ns = read_clock_ns();
    int64_t wait_ns = SECOND_NS - 1;
    for (int index = 0; index < hosts * hosts; index++) {
        struct packet *first = queues[index].first;
        if (first && first->due_ns - now_ns < wait_ns) wait_ns = first->due_ns - now_ns;
    }
    struct timespec timeout = {.tv_nsec = wait_ns > 0 ? wait_ns : 0};
    if (ppoll(inputs, hosts + 1, &timeout, NULL) < 0) err(1, "cannot wait for packets");
}

int main(int count, char **arguments) {
    if (count != 4) errx(2, "usage: relay TABLE DEVICE HOSTS");
    hosts = atoi(arguments[3]);
    if (hosts < 2 || hosts > HOSTS_MAX) errx(2, "HOSTS must be from 2 to %d", HOSTS_MAX);
    int table = open(arguments[1], O_RDWR);
    if (table < 0) err(1, "cannot open %s", arguments[1]);
    links = mmap(NULL, hosts * hosts * sizeof *links, PROT_READ | PROT_WRITE, MAP_SHARED, table, 0);
    if (links == MAP_FAILED) err(1, "cannot map %s", arguments[1]);
    for (int host = 0; host < hosts; host++) create_host(host, arguments[2]);
    fclose(stdout);
    inputs[hosts] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};
    srand48(read_clock_ns());
    // Waiting for a core would add to the delay of the links.
    if (setpriority(PRIO_PROCESS, 0, -10) < 0) warn("cannot raise the priority");

    while (!inputs[hosts].revents) {
        wait_for_work();
        for (int host = 0; host < hosts; host++) {
            if (inputs[host].revents & POLLERR) errx(1, "the device of host %d has failed", host);
            if (inputs[host].revents) receive(host);
        }
        int64_t now_ns = read_clock_ns();
        for (int index = 0; index < hosts * hosts; index++) deliver(index, now_ns);
    }
    return 0;
}
