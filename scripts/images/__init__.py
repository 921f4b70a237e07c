"""The parts of the container images, and `./dev images`, which builds and runs the images."""
