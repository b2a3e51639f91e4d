/* Times one kind of metadata operation in several processes, and prints the operations per second.
 *
 *     fsmeta DIRECTORY FILES PROCESSES SIZE own|shared PHASE
 *
 * Each process has FILES files of SIZE bytes, in a subdirectory of its own or all in DIRECTORY. The processes start
 * together, and the time runs until the last has finished. `unlink` removes the names that `rename` has made.
 * `restat` repeats `stat` for two seconds, so that it includes the renewal of caches that last one.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum phase { CREATE, CREATESYNC, STAT, READ, RENAME, UNLINK, READDIR, READDIRSTAT, RESTAT, PHASES };
static const char *const NAMES[PHASES] = {
    "create", "createsync", "stat", "read", "rename", "unlink", "readdir", "readdirstat", "restat",
};

struct shared {
    pthread_barrier_t start;
    struct report { double began, ended; long operations; } reports[];
};

static int size;
static char *content;

static void require(bool is_ok, const char *what) {
    if (!is_ok) {
        perror(what);
        exit(1);
    }
}

static void require_size(long found, const char *path) {
    if (found != size) {
        fprintf(stderr, "%s has %ld bytes instead of %d\n", path, found, size);
        exit(1);
    }
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static long list(const char *path, bool with_stat) {
    DIR *directory = opendir(path);
    require(directory, "opendir");
    long count = 0;
    struct stat status;
    for (struct dirent *entry; errno = 0, (entry = readdir(directory)); count++)
        require(!with_stat || fstatat(dirfd(directory), entry->d_name, &status, AT_SYMLINK_NOFOLLOW) == 0, "fstatat");
    require(errno == 0, "readdir");
    closedir(directory);
    return count;
}

static void create_file(const char *path, bool is_synced) {
    int file = open(path, O_CREAT | O_WRONLY | O_EXCL, 0644);
    require(file >= 0, "create");
    require(size == 0 || write(file, content, size) == size, "write");
    require(!is_synced || fsync(file) == 0, "fsync");
    require(close(file) == 0, "close");
}

static void read_file(const char *path) {
    static char buffer[65536];
    int file = open(path, O_RDONLY);
    require(file >= 0, "open");
    long total = 0, count;
    while ((count = read(file, buffer, sizeof buffer)) > 0)
        total += count;
    require(count == 0, "read");
    close(file);
    require_size(total, path);
}

/* Returns the number of operations. */
static long work(enum phase phase, const char *directory, int process, int files) {
    if (phase == READDIR || phase == READDIRSTAT)
        return list(directory, phase == READDIRSTAT);
    if (phase == RESTAT) {
        long count = 0;
        for (double end = now() + 2; now() < end;)
            count += work(STAT, directory, process, files);
        return count;
    }
    for (int number = 0; number < files; number++) {
        char path[PATH_MAX + 32], renamed[PATH_MAX + 32];
        struct stat status;
        snprintf(path, sizeof path, "%s/f%d_%d", directory, process, number);
        snprintf(renamed, sizeof renamed, "%s/r%d_%d", directory, process, number);
        if (phase == CREATE || phase == CREATESYNC) {
            create_file(path, phase == CREATESYNC);
        } else if (phase == STAT) {
            require(stat(path, &status) == 0, "stat");
            require_size(status.st_size, path);
        } else if (phase == READ) {
            read_file(path);
        } else if (phase == RENAME) {
            require(rename(path, renamed) == 0, "rename");
        } else {
            /* The first attempt looks up a name that does not exist. */
            require(unlink(path) == 0 || (errno == ENOENT && unlink(renamed) == 0), "unlink");
        }
    }
    return files;
}

int main(int count, char **arguments) {
    enum phase phase = CREATE;
    while (count == 7 && phase < PHASES && strcmp(arguments[6], NAMES[phase]) != 0)
        phase++;
    if (count != 7 || phase == PHASES || atoi(arguments[3]) < 1 || atoi(arguments[4]) < 0) {
        fprintf(stderr, "usage: fsmeta DIRECTORY FILES PROCESSES SIZE own|shared PHASE\n");
        return 2;
    }
    int files = atoi(arguments[2]), processes = atoi(arguments[3]);
    bool is_own = strcmp(arguments[5], "own") == 0;
    size = atoi(arguments[4]);
    content = malloc(size + 1);
    require(content, "malloc");
    for (int at = 0; at < size; at++)
        content[at] = (char)(at * 131 + (at >> 8) * 17);

    size_t bytes = sizeof(struct shared) + processes * sizeof(struct report);
    struct shared *shared = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    require(shared != MAP_FAILED, "mmap");
    pthread_barrierattr_t between_processes;
    pthread_barrierattr_init(&between_processes);
    pthread_barrierattr_setpshared(&between_processes, PTHREAD_PROCESS_SHARED);
    pthread_barrier_init(&shared->start, &between_processes, processes);

    for (int process = 0; process < processes; process++) {
        char directory[PATH_MAX];
        snprintf(directory, sizeof directory, is_own ? "%s/p%d" : "%s", arguments[1], process);
        require(!is_own || mkdir(directory, 0755) == 0 || errno == EEXIST, "mkdir");
        pid_t child = fork();
        require(child >= 0, "fork");
        if (child == 0) {
            struct report *report = &shared->reports[process];
            pthread_barrier_wait(&shared->start);
            report->began = now();
            report->operations = work(phase, directory, process, files);
            report->ended = now();
            return 0;
        }
    }
    bool has_failed = false;
    for (int status; wait(&status) > 0;)
        has_failed |= status != 0;
    if (has_failed)
        return 1;

    struct report all = shared->reports[0];
    for (int process = 1; process < processes; process++) {
        struct report one = shared->reports[process];
        all.began = one.began < all.began ? one.began : all.began;
        all.ended = one.ended > all.ended ? one.ended : all.ended;
        all.operations += one.operations;
    }
    printf("%.1f\n", all.operations / (all.ended - all.began));
    return 0;
}
