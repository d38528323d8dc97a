// Package deploy tests the release artifacts and the files in deploy/. Run it with make
// test-deploy.
//
// Containers run under runc on a bridge. The tests take the place of the kubelet and the Docker
// engine: they translate pods and Compose services to runc configurations. Names resolve through a
// shared /etc/hosts.
package deploy
