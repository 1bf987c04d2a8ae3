"""How much a site has accumulated. Each field becomes an option of tests/used_site/run, and its default is the full size."""

from dataclasses import dataclass, field, fields


@dataclass(frozen=True)
class Sizes:
    jobs: int = field(default=100_000, metadata={"help": "finished jobs"})
    busy_gpus: int = field(default=6, metadata={"help": "busy GPUs, of the 8 in the cluster gpu"})
    project_files: int = field(default=2_000, metadata={"help": "source files in /home/ann/project"})
    runs: int = field(default=600, metadata={"help": "earlier runs in that project"})
    directory_files: int = field(default=100_000, metadata={"help": "files in files:datasets/images"})
    log_mb: int = field(default=1_000, metadata={"help": "megabytes in the log of the job pretrain"})
    image_files: int = field(default=120_000, metadata={"help": "files of the packages in the container image, 8 in each directory"})

    def scaled(self, factor: float) -> "Sizes":
        """Whatever exists keeps at least the size 1, unless the factor is 0."""
        sizes = {size.name: getattr(self, size.name) for size in fields(self)}
        return Sizes(**{name: max(1, round(size * factor)) if size and factor else 0 for name, size in sizes.items()})
