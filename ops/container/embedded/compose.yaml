# Three instances of a service that embeds its servers; see ops/docs/cluster.md.
x-environment: &environment
  MEMBERS: app-1,app-2,app-3
  SECRET: ${SECRET:?set it to a long random string}
services:
  app-1: {image: app, environment: {<<: *environment, ME: app-1}, volumes: ["data-1:/app/cluster-data"]}
  app-2: {image: app, environment: {<<: *environment, ME: app-2}, volumes: ["data-2:/app/cluster-data"]}
  app-3: {image: app, environment: {<<: *environment, ME: app-3}, volumes: ["data-3:/app/cluster-data"]}
volumes: {data-1: {}, data-2: {}, data-3: {}}
