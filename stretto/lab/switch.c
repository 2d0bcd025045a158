// Network emulator. This process has a network namespace for each emulated host, with a TUN device, and forwards packets
// between them. It needs only TUN support of the kernel, so it also works where tc's netem is missing.
//
// The namespaces have no names. They exist as file descriptors of this process (NAMESPACES + host), so they cannot clash
// with other networks on the machine, and disappear when this process ends. It ends at SIGTERM, at the command "stop", or
// within a second after its owner has ended for whatever reason, and kills all processes on its hosts.
//
// Model: a host has a full-duplex access link with `rate` bytes/s in each direction, `delay` seconds one way between two
// such hosts (the mean if they differ), packet loss `loss`, and a drop-tail queue of `queue` bytes for incoming packets.
// Outgoing packets wait in the kernel of the host, as for a real network card. A host, or the connection between two
// hosts, can be cut: packets are dropped in both directions without a reset. Without loss and at high rates, packets are
// forwarded in segments of up to 16 KiB (TSO), with the timing of the separate packets; otherwise one by one.
//
//   switch serve NAME HOSTS SUBNET OWNER CONGESTION   host i is SUBNET.(i+1); OWNER is a pid, or 0; CONGESTION may be ""
//   switch enter PID HOST COMMAND...                  runs COMMAND on a host of the emulator PID
//
// Commands are datagrams to the abstract address "stretto-lab-NAME", from the same user or root; -1 means all hosts:
//   set HOST RATE DELAY LOSS QUEUE (a negative value keeps the old one) · cut HOST OTHER YES · stats · about · stop
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <linux/rtnetlink.h>
#include <linux/virtio_net.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

enum { MAX_HOSTS = 64, SLOTS = 16384, FRAME = 70000, ETHERNET = 14, MTU = 1500, LARGEST = 16384, NAMESPACES = 200 };
static const double COARSE = 50e6 / 8, CREDIT = 0.0005, IDLE = 0.5;

struct packet { double due; int length; unsigned char *bytes; };
struct host {
    int tun, cut, coarse;
    dev_t device;                          // of the namespace, with inode: to find who runs in it
    ino_t inode;
    double rate, delay, loss, queue;       // bytes/s, s, probability, bytes
    double up_free, down_free;             // when this direction of the access link is next idle
    struct packet *slots;
    unsigned head, tail;
    long long sent, received, dropped, lost;
};
static struct host hosts[MAX_HOSTS];
static char severed[MAX_HOSTS][MAX_HOSTS];
static int count;
static const char *subnet;
static volatile sig_atomic_t stopping;

static void on_stop(int number) { (void)number; stopping = 1; }
static double now(void) { struct timespec t; clock_gettime(CLOCK_MONOTONIC, &t); return t.tv_sec + t.tv_nsec * 1e-9; }
static double earlier(double a, double b) { return a < b ? a : b; }
static double later(double a, double b) { return a > b ? a : b; }
static void die(const char *what) { perror(what); exit(1); }

// Turns segmentation offload on or off. With loss or low rates, packets must be handled one by one; otherwise large
// segments save CPU time.
static void offload(void) {
    int lossy = 0;
    for (int i = 0; i < count; i++) lossy |= hosts[i].loss > 0;
    for (int i = 0; i < count; i++) {
        int coarse = !lossy && hosts[i].rate >= COARSE;
        if (coarse == hosts[i].coarse) continue;
        if (ioctl(hosts[i].tun, TUNSETOFFLOAD, TUN_F_CSUM | (coarse ? TUN_F_TSO4 : 0))) die("TUNSETOFFLOAD");
        hosts[i].coarse = coarse;
    }
}

static void bring_up(const char *name, const char *address) {
    struct ifreq request = {0};
    struct sockaddr_in *in = (void *)&request.ifr_addr;
    int s = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
    if (address) {
        request.ifr_mtu = MTU;
        if (ioctl(s, SIOCSIFMTU, &request)) die("mtu");
        in->sin_family = AF_INET;
        inet_pton(AF_INET, address, &in->sin_addr);
        if (ioctl(s, SIOCSIFADDR, &request)) die("address");
        inet_pton(AF_INET, "255.255.255.0", &in->sin_addr);
        if (ioctl(s, SIOCSIFNETMASK, &request)) die("netmask");
    }
    request.ifr_flags = IFF_UP | IFF_RUNNING;
    if (ioctl(s, SIOCSIFFLAGS, &request)) die("interface up");
    close(s);
}

/* Limits the segment size and the queue with netlink, because the ioctls are not allowed in a user namespace. */
static void limit_segments(const char *name) {
    struct {
        struct nlmsghdr head; struct ifinfomsg info;
        struct rtattr attribute; uint32_t most; struct rtattr length; uint32_t queue;
    } m = {
        .head = {sizeof m, RTM_NEWLINK, NLM_F_REQUEST, 0, 0},
        .info = {.ifi_family = AF_UNSPEC, .ifi_index = (int)if_nametoindex(name)},
        .attribute = {RTA_LENGTH(sizeof m.most), IFLA_GSO_MAX_SIZE},
        .most = LARGEST,
        .length = {RTA_LENGTH(sizeof m.queue), IFLA_TXQLEN},
        .queue = 1000,
    };
    int s = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_ROUTE);
    if (send(s, &m, sizeof m, 0) < 0) die("gso_max_size");
    close(s);
}

static void pin(const char *congestion) {
    if (!*congestion) return;
    int f = open("/proc/sys/net/ipv4/tcp_congestion_control", O_WRONLY);
    if (f < 0 || write(f, congestion, strlen(congestion)) < 0) die(congestion);
    close(f);
}

static void plug(int i, const char *congestion) {
    struct host *h = &hosts[i];
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    int header = sizeof(struct virtio_net_hdr);
    char address[32];
    struct stat about;
    if (unshare(CLONE_NEWNET)) die("unshare");
    int ns = open("/proc/self/ns/net", O_RDONLY);
    if (ns < 0 || dup3(ns, NAMESPACES + i, O_CLOEXEC) < 0 || fstat(ns, &about)) die("namespace");
    close(ns);
    h->device = about.st_dev, h->inode = about.st_ino;
    h->tun = open("/dev/net/tun", O_RDWR | O_NONBLOCK | O_CLOEXEC);
    strcpy(request.ifr_name, "tun0");
    if (h->tun < 0) die("/dev/net/tun");
    if (ioctl(h->tun, TUNSETIFF, &request) || ioctl(h->tun, TUNSETVNETHDRSZ, &header)) die("tun0");
    snprintf(address, sizeof address, "%s.%d", subnet, i + 1);
    bring_up("tun0", address), bring_up("lo", NULL), limit_segments("tun0"), pin(congestion);
    h->slots = malloc(sizeof(struct packet) * SLOTS);
    h->rate = 125e6, h->delay = 0.0001, h->queue = 1 << 20, h->coarse = -1;
}

static void cut(int host, int other, char yes) {
    for (int i = 0; i < count; i++) {
        if (host >= 0 && i != host) continue;
        if (other < 0) hosts[i].cut = yes;
        else if (other < count) severed[i][other] = severed[other][i] = yes;
    }
}

static void set(int who, double rate, double delay, double loss, double queue) {
    for (int i = 0; i < count; i++) {
        struct host *h = &hosts[i];
        if (who >= 0 && i != who) continue;
        if (rate > 0) h->rate = rate;
        if (delay >= 0) h->delay = delay;
        if (loss >= 0) h->loss = loss;
        if (queue >= 0) h->queue = queue;
    }
    offload();
}

static size_t answer_to(const char *text, char *answer) {
    int who, other, yes;
    double rate, delay, loss, queue;
    size_t used = 0;
    if (sscanf(text, "set %d %lf %lf %lf %lf", &who, &rate, &delay, &loss, &queue) == 5) set(who, rate, delay, loss, queue);
    else if (sscanf(text, "cut %d %d %d", &who, &other, &yes) == 3) cut(who, other, (char)yes);
    else if (!strcmp(text, "stop")) stopping = 1;
    else if (!strcmp(text, "about")) return (size_t)sprintf(answer, "%d %d %s\n", (int)getpid(), count, subnet);
    else if (!strcmp(text, "stats"))
        for (int i = 0; i < count; i++)
            used += (size_t)sprintf(answer + used, "%lld %lld %lld %lld\n", hosts[i].sent, hosts[i].received, hosts[i].dropped, hosts[i].lost);
    else return (size_t)sprintf(answer, "unknown\n");
    return used ? used : (size_t)sprintf(answer, "ok\n");
}

static void obey(int control) {
    char text[256], answer[MAX_HOSTS * 96];
    union { struct cmsghdr head; char space[CMSG_SPACE(sizeof(struct ucred))]; } extra;
    struct sockaddr_un from;
    struct iovec part = {text, sizeof text - 1};
    for (;;) {
        struct msghdr m = {&from, sizeof from, &part, 1, &extra, sizeof extra, 0};
        ssize_t n = recvmsg(control, &m, 0);
        if (n < 0) return;
        struct cmsghdr *c = CMSG_FIRSTHDR(&m);
        struct ucred who = {.uid = (uid_t)-1};
        if (c && c->cmsg_type == SCM_CREDENTIALS) memcpy(&who, CMSG_DATA(c), sizeof who);
        if (who.uid != 0 && who.uid != getuid()) continue;
        text[n] = 0;
        sendto(control, answer, answer_to(text, answer), 0, (void *)&from, m.msg_namelen);
    }
}

// Moves one packet from the uplink of host i to the queue of its receiver. Returns 0 if there was none.
static int carry(int i, double t, double *next) {
    static unsigned char frame[FRAME];
    struct host *a = &hosts[i];
    int length = (int)read(a->tun, frame, FRAME);
    struct virtio_net_hdr *meta = (void *)frame;
    unsigned char *ip = frame + sizeof *meta;
    int bytes = length - (int)sizeof *meta, segments = 1, header = meta->hdr_len ? meta->hdr_len : 52;
    if (length <= 0) return 0;
    if (bytes < 20 || ip[0] >> 4 != 4) return 1;
    int j = ip[19] - 1;
    if (memcmp(ip + 12, ip + 16, 3) || j < 0 || j >= count) return 1;
    struct host *b = &hosts[j];
    if (meta->gso_type != VIRTIO_NET_HDR_GSO_NONE && meta->gso_size) segments = (bytes - header + meta->gso_size - 1) / meta->gso_size;
    if (segments < 1) segments = 1;
    double wire = bytes + (segments - 1) * header + segments * ETHERNET;
    a->up_free = later(a->up_free, t - CREDIT) + wire / a->rate;     // a small credit makes up for late wake-ups
    a->sent += bytes;
    *next = earlier(*next, a->up_free);
    if (a->cut || b->cut || severed[i][j] || drand48() > (1 - a->loss) * (1 - b->loss)) { a->lost++; return 1; }
    double arrives = a->up_free + (a->delay + b->delay) / 2, due = later(arrives, b->down_free);
    if ((due - arrives) * b->rate > b->queue || b->tail - b->head >= SLOTS - 1) { b->dropped++; return 1; }
    unsigned char *kept = malloc((size_t)length);
    if (!kept) { b->dropped++; return 1; }
    memcpy(kept, frame, (size_t)length);
    b->slots[b->tail++ % SLOTS] = (struct packet){due, length, kept};
    b->down_free = due + wire / b->rate;
    *next = earlier(*next, due);
    return 1;
}

// Delivers all packets to a host that are due. Packets on their way to a host that was cut are lost.
static int deliver(struct host *h, double t, double *next) {
    int busy = 0;
    for (; h->head != h->tail; h->head++, busy = 1) {
        struct packet *p = &h->slots[h->head % SLOTS];
        if (p->due > t) { *next = earlier(*next, p->due); break; }
        if (h->cut) h->lost++;
        else if (write(h->tun, p->bytes, (size_t)p->length) > 0) h->received += p->length - (int)sizeof(struct virtio_net_hdr);
        free(p->bytes);
    }
    return busy;
}

static void run(int control, pid_t owner) {
    struct pollfd waits[MAX_HOSTS + 1];
    double owner_seen = 0;
    while (!stopping) {
        double t = now(), next = t + IDLE;
        if (owner && t - owner_seen >= IDLE) { if (getppid() != owner) return; owner_seen = t; }
        int busy = 0;
        for (int i = 0; i < count; i++) busy |= deliver(&hosts[i], t, &next);
        for (int i = 0; i < count; i++) {
            waits[i] = (struct pollfd){.fd = hosts[i].tun};
            if (hosts[i].up_free > t) next = earlier(next, hosts[i].up_free);
            else if (carry(i, t, &next)) busy = 1;
            else waits[i].events = POLLIN;
        }
        waits[count] = (struct pollfd){.fd = control, .events = POLLIN};
        double pause = busy ? 0 : later(0, next - now());
        struct timespec timeout = {(time_t)pause, (long)((pause - (double)(time_t)pause) * 1e9)};
        if (busy || ppoll(waits, (nfds_t)count + 1, &timeout, NULL) <= 0) { if (busy) obey(control); continue; }
        if (waits[count].revents) obey(control);
    }
}

// Kills all processes on the hosts. Returns how many there were.
static int sweep(void) {
    int found = 0;
    DIR *all = opendir("/proc");
    for (struct dirent *e; all && (e = readdir(all));) {
        char path[300];
        struct stat about;
        snprintf(path, sizeof path, "/proc/%s/ns/net", e->d_name);
        if (e->d_name[0] < '1' || e->d_name[0] > '9' || stat(path, &about)) continue;
        for (int i = 0; i < count; i++)
            if (about.st_ino == hosts[i].inode && about.st_dev == hosts[i].device) found += !kill(atoi(e->d_name), SIGKILL);
    }
    if (all) closedir(all);
    return found;
}

static int listen_at(const char *name) {
    struct sockaddr_un at = {.sun_family = AF_UNIX};
    int yes = 1, length = snprintf(at.sun_path + 1, sizeof at.sun_path - 1, "stretto-lab-%s", name);
    int s = socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    setsockopt(s, SOL_SOCKET, SO_PASSCRED, &yes, sizeof yes);
    if (bind(s, (void *)&at, (socklen_t)offsetof(struct sockaddr_un, sun_path) + 1 + (socklen_t)length)) die("name");
    return s;
}

static int serve(char **given) {
    count = atoi(given[1]), subnet = given[2];
    pid_t owner = atoi(given[3]);
    if (count < 2 || count > MAX_HOSTS) { fprintf(stderr, "%d hosts are not possible; use 2 to %d\n", count, MAX_HOSTS); return 2; }
    prctl(PR_SET_TIMERSLACK, 1);
    signal(SIGTERM, on_stop), signal(SIGINT, on_stop);
    srand48(1);
    int control = listen_at(given[0]), home = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    for (int i = 0; i < count; i++) plug(i, given[4]);
    if (setns(home, CLONE_NEWNET)) die("setns");
    offload();
    struct sched_param priority = {.sched_priority = 10};
    sched_setscheduler(0, SCHED_FIFO, &priority);       // if allowed, so that packets do not wait for other programs
    printf("ready\n"), fclose(stdout);
    run(control, owner);
    for (int tries = 0; tries < 200 && sweep(); tries++) usleep(5000);
    return 0;
}

static int enter(char **given) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%s/fd/%d", given[0], NAMESPACES + atoi(given[1]));
    int ns = open(path, O_RDONLY | O_CLOEXEC);
    if (ns < 0 || setns(ns, CLONE_NEWNET) || access(path, F_OK)) { fprintf(stderr, "stretto: the emulated network has ended\n"); return 3; }
    execvp(given[2], given + 2);
    fprintf(stderr, "stretto: cannot run %s: %s\n", given[2], strerror(errno));
    return 127;
}

int main(int argc, char **argv) {
    if (argc == 7 && !strcmp(argv[1], "serve")) return serve(argv + 2);
    if (argc >= 5 && !strcmp(argv[1], "enter")) return enter(argv + 2);
    fprintf(stderr, "usage: switch serve NAME HOSTS SUBNET OWNER CONGESTION | switch enter PID HOST COMMAND...\n");
    return 2;
}
