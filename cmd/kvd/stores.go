package main

import (
	"slices"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
)

var storeUsage = "`URL` of the data that the cluster may cache and write, such as s3://bucket/prefix, or s3:// for " +
	"all buckets; it starts with " + cloud.Schemes() + " (repeatable)"

// parseStores returns the stores defined by --store. Its errors omit the flag's value, because a URL
// could contain a secret.
func parseStores(urls []string, messages cloud.Messages) ([]origin.Store, error) {
	var stores []origin.Store
	for _, url := range urls {
		store, err := cloud.NewStore(url, messages)
		if err != nil {
			return nil, cliflags.Usagef("--store: %w", err)
		}
		if slices.ContainsFunc(stores, func(s origin.Store) bool { return s.URL == store.URL }) {
			return nil, cliflags.Usagef("--store %s is given twice", store.URL)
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
