// Package integration points etcd's tests to the server in the environment variable SERVER.
package integration

import "os"

// Cluster is that server.
type Cluster struct{}

func NewLazyCluster() Cluster { return Cluster{} }

func (Cluster) EndpointsGRPC() []string { return []string{os.Getenv("SERVER")} }

func (Cluster) Terminate() {}
