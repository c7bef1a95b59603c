/* delay_line NAME MICROSECONDS: a tun device that returns each packet after that time.
 *
 * Many kernels lack netem. The device takes unsegmented TCP packets, so it costs little.
 * The program prints an empty line when the device exists. */

#include <err.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { MAX_PACKETS = 4096, MAX_PACKET_BYTES = 66000, BURST_PACKETS = 16, SECOND_NS = 1000000000 };

struct packet {
    struct packet *next;
    int64_t due_ns;
    ssize_t length;
    char bytes[MAX_PACKET_BYTES];
};

static struct packet *unused; /* a stack, whose top is still in the processor's cache */
static struct packet *oldest;
static struct packet *newest;

static int64_t now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
}

static int open_device(const char *name)
{
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);

    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) ||
        ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6))
        err(1, "/dev/net/tun");
    return device;
}

static void release(struct packet *packet)
{
    packet->next = unused;
    unused = packet;
}

static void take_packets(int device, int64_t delay_ns)
{
    for (int count = 0; count < BURST_PACKETS && unused; count++) {
        struct packet *packet = unused;

        packet->length = read(device, packet->bytes, sizeof packet->bytes);
        if (packet->length <= 0)
            return;
        unused = packet->next;
        packet->next = NULL;
        packet->due_ns = now_ns() + delay_ns;
        if (oldest)
            newest->next = packet;
        else
            oldest = packet;
        newest = packet;
    }
}

static void return_due_packets(int device)
{
    for (int count = 0; count < BURST_PACKETS && oldest && oldest->due_ns <= now_ns(); count++) {
        struct packet *packet = oldest;

        if (write(device, packet->bytes, packet->length) < 0)
            warn("a packet is lost");
        oldest = packet->next;
        release(packet);
    }
}

static void wait_for_work(int device)
{
    struct pollfd arrival = {.fd = device, .events = unused ? POLLIN : 0};
    int64_t left_ns = oldest ? oldest->due_ns - now_ns() : SECOND_NS;
    struct timespec timeout = {.tv_sec = left_ns / SECOND_NS, .tv_nsec = left_ns % SECOND_NS};

    if (left_ns > 0)
        ppoll(&arrival, 1, &timeout, NULL);
}

int main(int count, char **arguments)
{
    static struct packet packets[MAX_PACKETS];

    if (count != 3)
        errx(2, "usage: delay_line NAME MICROSECONDS");
    int device = open_device(arguments[1]);
    int64_t delay_ns = atoll(arguments[2]) * 1000;

    for (int index = 0; index < MAX_PACKETS; index++)
        release(&packets[index]);
    prctl(PR_SET_TIMERSLACK, 1000); /* the default would add 50 us to each wait */
    puts("");
    fflush(stdout);
    for (;;) {
        take_packets(device, delay_ns);
        return_due_packets(device);
        wait_for_work(device);
    }
}
