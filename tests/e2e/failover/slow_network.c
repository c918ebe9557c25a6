/* Loaded with LD_PRELOAD. Names that end in ".slow" resolve to 127.0.0.1 after DNS_SECONDS, and connections to the port in
 * SLOW_FROM go to the port in SLOW_TO, where a proxy delays them. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define DNS_SECONDS 5

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    const char *suffix = name ? strrchr(name, '.') : NULL;
    if (suffix && strcmp(suffix, ".slow") == 0) {
        sleep(DNS_SECONDS);
        name = "127.0.0.1";
    }
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    return next(name, service, hints, found);
}

int connect(int socket, __CONST_SOCKADDR_ARG to, socklen_t length) {
    __typeof__(connect) *next = dlsym(RTLD_NEXT, "connect");
    const char *from = getenv("SLOW_FROM");
    if (!from || to.__sockaddr__->sa_family != AF_INET || ntohs(to.__sockaddr_in__->sin_port) != atoi(from)) {
        return next(socket, to, length);
    }
    struct sockaddr_in proxy = *to.__sockaddr_in__;
    proxy.sin_port = htons(atoi(getenv("SLOW_TO")));
    return next(socket, (const struct sockaddr *)&proxy, sizeof proxy);
}
