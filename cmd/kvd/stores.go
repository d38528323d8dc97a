package main

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/storage/origin"
	"github.com/kvd-io/kvd/storage/origin/cloud"
)

var storeUsage = "where the origins of cache namespaces can be, as NAME=URL, such as data=s3://bucket/prefix; " +
	"the URL starts with " + cloud.Schemes() + " (repeatable)"

var storeName = regexp.MustCompile(`^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$`)

// parseStores returns the stores defined by --store. Its errors omit the flag's value, because a URL
// could contain a secret.
func parseStores(specs []string) ([]origin.Store, error) {
	var stores []origin.Store
	for _, spec := range specs {
		name, url, ok := strings.Cut(spec, "=")
		if !ok || !storeName.MatchString(name) {
			return nil, usageError{errors.New("--store must be NAME=URL with a lowercase name, such as datasets=s3://bucket")}
		}
		if slices.ContainsFunc(stores, func(s origin.Store) bool { return s.Name == name }) {
			return nil, usageError{fmt.Errorf("store %s is defined twice", name)}
		}
		store, err := cloud.NewStore(name, url)
		if err != nil {
			return nil, usageError{err}
		}
		stores = append(stores, store)
	}
	return stores, nil
}

// unconfine lets the stores read through any symbolic link. Only the user who runs the node may reach it.
func unconfine(stores []origin.Store) {
	for i, s := range stores {
		stores[i] = s.Unconfined()
	}
}
