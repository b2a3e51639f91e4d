// Forwards IPv4 packets between tun devices after a delay, and counts their bytes. Not every kernel has netem.
//
// The arguments are the descriptors of the ports. The last byte of an address is its port, and .254 is port 0.
#define _GNU_SOURCE
#include <poll.h>
#include <string.h>
#include <sys/prctl.h>

#include "shared.h"

enum { HEADER_BYTES = 20, GATEWAY = 254 };

static struct pollfd ports[PORTS];
static struct packet {
    struct packet *next;
    int64_t due_ns;
    int to, size;
    char data[];
} *first, *last;

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
}

static void receive(int from) {
    static unsigned char data[1 << 16];
    int size;
    while ((size = read(ports[from].fd, data, sizeof data)) >= HEADER_BYTES) {
        int to = data[HEADER_BYTES - 1] % GATEWAY;
        if (data[0] >> 4 != 4 || to >= PORTS) continue;
        shared->sent_bytes[from] += size;
        shared->received_bytes[to] += size;
        struct packet *packet = malloc(sizeof *packet + size);
        if (!packet) abort();
        *packet = (struct packet){.due_ns = now_ns() + shared->one_way_ns, .to = to, .size = size};
        memcpy(packet->data, data, size);
        *(first ? &last->next : &first) = packet;
        last = packet;
    }
}

static void deliver(void) {
    while (first && first->due_ns <= now_ns()) {
        struct packet *packet = first;
        first = packet->next;
        // A failed write is a lost packet.
        (void)!write(ports[packet->to].fd, packet->data, packet->size);
        free(packet);
    }
}

int main(int count, char **words) {
    if (count != PORTS + 1) return 2;
    for (int port = 0; port < PORTS; port++) ports[port] = (struct pollfd){.fd = atoi(words[port + 1]), .events = POLLIN};
    prctl(PR_SET_TIMERSLACK, 1L);
    for (;;) {
        int64_t left_ns = first ? first->due_ns - now_ns() : SECOND_NS;
        struct timespec wait = span(left_ns > 0 ? left_ns : 0);
        ppoll(ports, PORTS, &wait, NULL);
        for (int port = 0; port < PORTS; port++)
            if (ports[port].revents) receive(port);
        deliver();
    }
}
