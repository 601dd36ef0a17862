"""The words by which people mention hardware. To mend a wrong answer, add a word here, and no form to `plain_needs`."""

from .phrases import GPU_NAME, MACHINE

# Many of the words are also everyday words, so each row says where they count.
PLACED = 1  # where a condition is expected, or alone: `on windows`, but not `sliding windows`
FIRST = 2  # at the start of a phrase: `arm build`, but not `robot arm`
LAST = 4  # at the end of a phrase: `much memory`, but not `memory allocator`
COUNTED = 8  # beside a number: `32 threads`, `--threads 32`, `debian 12`
SIZED = 16  # if the description has a size: `peaks at 90 GB`
ANYWHERE = 32

# Each row ends with the advice: an amount, a term, or nothing if no flag is known to say the same. Braces stand for the
# number or size beside the word, and hold an example for a text without one. `{word}` is the word itself.
HARDWARE_WORDS = (
    (r"vram|hbm|(?:gpu|video|graphics)[ _-](?:mem(?:ory)?|ram)(?![_-]util)", ANYWHERE, "gpu_memory {24GB}"),
    (r"(?:[ndei]|amd|multi)?gpus?|(?:graphics|video) cards?|(?<=\b[1-8] )cards?|grafikkarten?", ANYWHERE, "gpus {1}"),
    (r"nproc|(?<=[.-])(?:devices|tp)|num[_-]processes|tensor[ _-]parallel|world[ _-]size", COUNTED, "gpus {1}"),
    (r"cards?|ddp|fsdp|accelerators?|cartes? graphiques?|tarjetas? gr[aá]ficas?|显卡", PLACED, "gpus {1}"),
    (r"ram|(?:main|system|big|high|large)[ -]?mem(?:ory)?|arbeitsspeicher|xmx|old-space", ANYWHERE, "memory {64GB}"),
    (r"memory|m[eé]moire|mem[oó]ria|speicher|内存", PLACED | LAST | COUNTED | SIZED, "memory {64GB}"),
    (r"mem|memorymax|shm|(?<![0-9])(?<![0-9] )gigs", PLACED | COUNTED | SIZED, "memory {64GB}"),
    (r"heap|resident|rss|footprint|headroom|working set|peak\w*|fits?|hold\w*|alloc\w+|oom\w*", SIZED, "memory {64GB}"),
    (r"compute capability|sm(?=_?[0-9])", ANYWHERE, "gpu_compute_capability>={8.0}"),
    (r"(?:tensor|cuda|rt) cores?|volta|turing(?= gpu| or)", ANYWHERE, "gpu_compute_capability>=7.0"),
    (r"ampere|bf16|bfloat16|tf32", PLACED | LAST, "gpu_compute_capability>=8.0"),
    (r"ada(?= gpu| card| or | gen| love)|fp8", PLACED | LAST, "gpu_compute_capability>=8.9"),
    (r"hopper|blackwell", PLACED | FIRST | COUNTED, "gpu_compute_capability>=9.0"),
    (r"cpu[ -]only", ANYWHERE, "gpu_count=0"),
    (r"v?cores|v?cpus|processors|kernen?|n[uú]cleos|c(?:œ|oe)urs|core count", PLACED | LAST | COUNTED, "cpus {16}"),
    (r"v?cpu|processor", PLACED | COUNTED, "cpus {16}"),
    (r"core|(?:hyper|n|run)?thread(?:s|ed|n)?|ntasks|[np]cpus?|ppn|ranks|procs|核", COUNTED, "cpus {16}"),
    (r"(?<![_-])(?:workers|processes|parallel(?:ism)?|concurrent(?:ly)?)|(?<=[0-9]{2}-)way", COUNTED, "cpus {16}"),
    (r"n?nodes|machines|servers|hosts|boxes|computers", PLACED, "count {1}"),
    (r"(?<=[0-9]-)(?:node|machine)", COUNTED, "count {1}"),
    (r"cuda(?=[ :>=v-]*(?:version |toolkit )?[0-9]{2})", ANYWHERE, "cuda>={12}"),
    (r"nvidia|cu(?:da|dnn|blas|py|df)|nv(?:link|switch|enc|dec)|nccl|tensorrt|quadro", ANYWHERE, "gpu[vendor=nvidia]"),
    (r"(?:geforce|[rg]tx)(?! ?[a0-9]| [rg]tx)|cu1[0-9]{2}|tesla cards?", ANYWHERE, "gpu[vendor=nvidia]"),
    (r"(?:amd|intel)(?= gpu| card| graphics)", ANYWHERE, "gpu[vendor={word}]"),
    (r"radeon|rocm", ANYWHERE, "gpu[vendor=amd]"),
    (rf"(?<![0-9])(?=[a-z]\w\w){GPU_NAME}(?![0-9])|(?:[rg]tx|rx) ?a?[0-9]{{3,4}}", ANYWHERE, "gpu[model=*{word}*]"),
    (rf"(?:(?<=[0-9a] )|(?<=the |our )|(?<=an |my |o[rf] )|^){GPU_NAME}(?![0-9])", ANYWHERE, "gpu[model=*{word}*]"),
    (r"drivers?(?=\D{1,12}[3-9][0-9]{2}\b)|(?<=[3-9][0-9]{2}[ +]) ?driver", ANYWHERE, "nvidia_driver>={550}"),
    (r"[tn]pus?", ANYWHERE, "{word}_count>=1"),
    (r"(?<=device[ =])mps", ANYWHERE, "gpu[vendor=apple]"),
    (r"(?<!gnu/)linux(?![ -]kernel|-gnu)", ANYWHERE, "os=linux"),
    (r"i?mac ?(?:os|s|book|intosh)?(?! address)|os ?x|darwin|apple[ -]silicon", ANYWHERE, "os=darwin"),
    (r"xcode|i(?:pad)?os|swiftui|core ?ml|codesign|notari[sz]\w+|metal (?:backend|shaders?)", ANYWHERE, "os=darwin"),
    (r"apple|metal|mps|safari|(?<![0-9])m[1-5](?![0-9])", PLACED, "os=darwin"),
    (r"windows|win(?:32|64)|msvc|visual studio", PLACED | FIRST, "os=windows"),
    (r"ubuntu|fedora|centos|rhel|almalinux|opensuse|nixos|gentoo", ANYWHERE, "distro={word}"),
    (r"debian|rocky|alpine", PLACED | COUNTED, "distro={word}"),
    (r"arm(?:64|v8)|aarch64|graviton|raspberry|raspi|jetson", ANYWHERE, "arch=arm64"),
    (r"arm", PLACED | FIRST, "arch=arm64"),
    (r"amd64|x86(?:[_-]64)?(?!.{0,4}linux-)|(?<![0-9])x64|intel (?:binar\w+|chip|based)", ANYWHERE, "arch=amd64"),
    (r"intel|amd", PLACED, "arch=amd64"),
    (r"riscv64|ppc64le|s390x", ANYWHERE, "arch={word}"),
    (r"avx(?:2|-?512)?|amx|sve2?", ANYWHERE, "cpu_feature_{word}"),
    (r"infiniband|rdma|roce|ib (?:fabric|net\w+)", ANYWHERE, "rdma_active_ports>=1"),
    (r"g(?:b|ig)? (?:network\w*|ethernet|nic|(?:up)?link)|gb(?:it|ps|e|/s)|gige", COUNTED, "net_max_mbps>={10}000"),
    (r"gigabit|ethernet|interconnect|(?:fast|high)[ -](?:net\w*|bandwidth)", PLACED | LAST, "net_max_mbps>={10}000"),
    (r"ssds?|nvme", ANYWHERE, "(disk_ssd_count | disk_nvme_count)"),
    (r"(?:disk|scratch|free) space|(?:big|large|fast|of) (?:disk|storage|scratch)", ANYWHERE, "disk_root_mb>={1TB}"),
    (r"disks?|storage|hdd|(?<!from )scratch|space|writes|stores?|produces?|te?mp", SIZED, "disk_root_mb>={1TB}"),
    (r"\$(?=[0-9.]+ ?(?:/|an |per )h)", ANYWHERE, "price<={1}usd/h"),
    (r"(?<![$0-9.])(?=[0-9.]+(?:/| an | per )h)|hourly (?:rate|cost)|nothing expensive", ANYWHERE, "price<={1}"),
    (r"costs? nothing|free of charge|no cost", ANYWHERE, "price<=0"),
    (r"[$€£](?=[0-9]{1,2}(?![0-9]))|(?<=[0-9])[$€£]|cheap\w*|a (?:dollar|buck|euro)", ANYWHERE, "price<={1}"),
    (r"dollars?|euros?|usd|eur|cents?|budget|costs?(?: cap)?|expensive|price[dsy]?", PLACED | COUNTED, "price<={1}"),
    (r"on[ -]?prem(?:ises?)?|on[ -]?site|in-house", ANYWHERE, "lacks(cloud)"),
    (r"(?<!point )(?<!word )cloud|aws|gcp|azure|ec2", PLACED, "has(cloud)"),
    (r"pre-?empt\w+|on-demand|data ?cent(?:er|re)|local(?:ly|host)|gdpr|data residency|somewhere \w+", ANYWHERE, ""),
    (r"fpgas?|ecc|xeon|epyc|ryzen|threadripper|risc-?v|ghz|bare[ -]metal|freebsd|red ?hat|big-endian", ANYWHERE, ""),
    (r"spot|the us|interrupt\w+|evict\w+|the building|premises|campus|country|numa|kvm", PLACED, ""),
    (r"(?<!time )zone|region|rack|europe\w*|eu|usa|asia|licen[cs]e[ds]?", PLACED | LAST, ""),
    (rf"(?:fast|bigg?|large?|beef[yi]|small|idle?|quiet|strong|powerful)(?:er|est)? {MACHINE}$", ANYWHERE, ""),
)  # fmt: skip

DATA_NOUN = (
    r"(?:data(?:set|base)?|file|log|dump|archive|backup|corpus|trace|report|dashboard|doc|documentation|leak|usage"
    r"|profile|snapshot|module|hour|result|metric|stick|download|upload|copy|tarball|repo|csv|video|photo)s?\b"
)
"""Matches what work is often about. A word or size that only describes such a noun is prose: `core dumps`."""
