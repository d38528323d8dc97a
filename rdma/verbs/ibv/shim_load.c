//go:build linux && cgo

// Loads the libraries at run time.
#define _GNU_SOURCE
#include "shim.h"
#include "shim_lib.h"

#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct kvd_funcs kvd_f;

// find returns a version of a symbol. It falls back to the default one, since a library may have been
// built without versions, and only glibc can choose among them.
static void *find(void *lib, const char *name, const char *version)
{
	void *p = NULL;
#ifdef __GLIBC__
	p = dlvsym(lib, name, version);
#else
	(void)version;
#endif
	return p ? p : dlsym(lib, name);
}

// The libraries are never closed, because the drivers that libibverbs loads cannot be unloaded
// safely.
static void *open_library(const char *name, const char *probe, kvd_library *out)
{
	void *lib = dlopen(name, RTLD_NOW | RTLD_LOCAL);
	if (!lib) {
		const char *why = dlerror();
		snprintf(out->err, sizeof out->err, "%s", why ? why : "dlopen failed");
		return NULL;
	}
	void *p = dlsym(lib, probe);
	Dl_info info;
	if (p && dladdr(p, &info) && info.dli_fname) {
		char real[PATH_MAX];
		snprintf(out->path, sizeof out->path, "%s", realpath(info.dli_fname, real) ? real : info.dli_fname);
	}
	return lib;
}

#define RESOLVE(name, version, result, params) *(void **)&kvd_f.name = find(lib, #name, version);

#define REQUIRE(name, version, result, params) \
	RESOLVE(name, version, result, params) \
	if (!kvd_f.name && !missing) \
		missing = #name;

static int lookup_verbs(void *lib, kvd_library *out)
{
	const char *missing = NULL;
	KVD_VERBS_FUNCS(REQUIRE)
	KVD_OPTIONAL_VERBS_FUNCS(RESOLVE)
	if (missing)
		snprintf(out->err, sizeof out->err, "%s lacks %s", out->path, missing);
	return !missing;
}

static int lookup_rdmacm(void *lib, kvd_library *out)
{
	const char *missing = NULL;
	KVD_RDMACM_FUNCS(REQUIRE)
	if (missing)
		snprintf(out->err, sizeof out->err, "%s lacks %s", out->path, missing);
	return !missing;
}

void kvd_load(kvd_status *out)
{
	memset(out, 0, sizeof *out);
	void *lib = open_library("libibverbs.so.1", "ibv_open_device", &out->verbs);
	if (lib)
		out->verbs.found = lookup_verbs(lib, &out->verbs);
	lib = open_library("librdmacm.so.1", "rdma_create_id", &out->rdmacm);
	if (lib)
		out->rdmacm.found = lookup_rdmacm(lib, &out->rdmacm);
}
