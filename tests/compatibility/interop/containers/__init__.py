"""The campaign that runs the shipped deployments: the image, the Compose files, the manifests and the systemd units."""
