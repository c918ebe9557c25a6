/* Injects one fault at a file operation. Loaded before the C library with LD_PRELOAD.
 *
 * Environment variables:
 * - FILE_FAULT_PATH: only operations on paths with this prefix count
 * - FILE_FAULT_AT: number of the operation, from 1
 * - FILE_FAULT_KIND: "kill" sends SIGKILL before the operation, "error" lets it fail with EIO
 * - FILE_FAULT_REPORT: file that receives the name of the operation and its path */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <threads.h>

extern long readlink(const char *, char *, size_t);

static _Atomic long count;

static int fails(const char *operation, const char *path) {
    const char *prefix = getenv("FILE_FAULT_PATH");
    /* The pointer can be null, although the headers say otherwise: Rust probes for statx in this way. */
    if (!path || !prefix || strncmp(path, prefix, strlen(prefix)) || ++count != atol(getenv("FILE_FAULT_AT")))
        return 0;
    FILE *report = fopen(getenv("FILE_FAULT_REPORT"), "w");
    if (!report)
        abort();
    fprintf(report, "%s %s", operation, path);
    fclose(report);
    if (!strcmp(getenv("FILE_FAULT_KIND"), "kill"))
        raise(SIGKILL);
    /* A disk reports an error late. By then, other threads wait for the result. */
    thrd_sleep(&(struct timespec){.tv_nsec = 50000000}, NULL);
    errno = EIO;
    return 1;
}

static int fails_on(const char *operation, int file) {
    char link[32], path[PATH_MAX] = {0};
    int saved = errno;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    readlink(link, path, sizeof path - 1);
    errno = saved;
    return fails(operation, path);
}

static int fails_at(const char *operation, int folder, const char *path) {
    return path && path[0] != '/' ? fails_on(operation, folder) : fails(operation, path);
}

/* All these functions take at most six integers or pointers, which are passed on unchanged. The assembler name avoids a
 * conflict with the declaration in a header. */
typedef intptr_t word;
#define WRAP(name, check, failure)                                                \
    word wrap_##name(word, word, word, word, word, word) __asm__(#name);          \
    word wrap_##name(word a, word b, word c, word d, word e, word f) {            \
        static word (*_Atomic real)(word, word, word, word, word, word);          \
        if (!real)                                                                \
            real = dlsym(RTLD_NEXT, #name);                                       \
        return check ? failure : real(a, b, c, d, e, f);                          \
    }
#define BY_PATH(name) WRAP(name, fails(#name, (const char *)a), -1)
#define BY_FILE(name) WRAP(name, fails_on(#name, (int)a), -1)
#define BY_FOLDER(name) WRAP(name, fails_at(#name, (int)a, (const char *)b), -1)

BY_PATH(open64)
BY_PATH(stat64)
BY_PATH(mkdir)
BY_PATH(rmdir)
BY_PATH(rename)
BY_PATH(unlink)
WRAP(opendir, fails("opendir", (const char *)a), 0)
BY_FOLDER(openat64)
BY_FOLDER(statx)
BY_FOLDER(unlinkat)
BY_FILE(read)
BY_FILE(pread64)
BY_FILE(write)
BY_FILE(pwrite64)
BY_FILE(copy_file_range)
BY_FILE(ftruncate64)
BY_FILE(flock)
BY_FILE(fsync)
BY_FILE(fdatasync)
BY_FILE(sync_file_range)
