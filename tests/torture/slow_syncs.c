// Is preloaded into a node. While the file that TORTURE_SLOW_SYNCS names exists, each sync first waits for the milliseconds at its
// beginning, and appends a dot to it, so that the suite can tell that the fault took effect.
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_late(long call, int descriptor) {
    const char *path = getenv("TORTURE_SLOW_SYNCS");
    FILE *order = path ? fopen(path, "r+e") : NULL;
    if (order) {
        int milliseconds;
        if (fscanf(order, "%d", &milliseconds) == 1) {
            poll(NULL, 0, milliseconds);
            fseek(order, 0, SEEK_END);
            fputc('.', order);
        }
        fclose(order);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_late(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return sync_late(SYS_fdatasync, descriptor); }
