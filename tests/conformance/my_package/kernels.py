"""What a real connector would run on a GPU."""


def copy_block(source, destination):
    destination[:] = source
