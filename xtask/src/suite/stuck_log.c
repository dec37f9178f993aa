/* Nothing is written to the WAL as long as the file $STUCK_LOG is there. Who is killed then has lost its buffers, as in a blackout. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int is_stuck(int file)
{
	const char *flag = getenv("STUCK_LOG");
	char		link[64];
	char		path[4096] = {0};

	if (flag == NULL || access(flag, F_OK) != 0)
		return 0;
	snprintf(link, sizeof(link), "/proc/self/fd/%d", file);
	return readlink(link, path, sizeof(path) - 1) > 0 && strstr(path, "/pg_wal/") != NULL;
}

ssize_t pwrite(int file, const void *bytes, size_t size, off_t at)
{
	ssize_t		(*real) (int, const void *, size_t, off_t) = dlsym(RTLD_NEXT, "pwrite");

	while (is_stuck(file))
		usleep(1000);
	return real(file, bytes, size, at);
}
